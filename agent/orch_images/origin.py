"""Links an image to its registry digests through its original manifest and indexes.

A deployment pins `registry/name@sha256:…`. That digest identifies an index or manifest, which identifies the config,
which identifies the layers. A node that receives an image from a peer verifies this chain, so it need not trust the
peer.
"""

import contextlib
from collections.abc import Callable, Collection
from dataclasses import replace

from orch_images import digests, manifests
from orch_images.errors import ArchiveRefused, DigestMismatch
from orch_images.manifests import Manifest
from orch_images.reference import Reference


def referring_documents(image_id: str, documents: Collection[bytes]) -> tuple[bytes, ...]:
    """Returns the documents that refer to an image directly or indirectly, manifest first.

    Raises:
        ArchiveRefused: a document is malformed.
    """
    targets = {digests.of_bytes(raw): manifests.read(raw, "") for raw in documents}
    by_digest = {digests.of_bytes(raw): raw for raw in documents}
    found = [key for key, read in targets.items() if isinstance(read, Manifest) and read.config.digest == image_id]
    for _ in documents:  # indexes can be nested
        found += [
            key
            for key, read in targets.items()
            if key not in found
            and not isinstance(read, Manifest)
            and any(item.digest in found for item in read.entries)
        ]
    return tuple(by_digest[key] for key in found)


def names(name: Reference, documents: Collection[bytes]) -> tuple[Reference, ...]:
    """Returns the digest reference in `name`, if any, given the documents from `referring_documents`.

    The other documents give no names: anyone can write an index that lists this image next to their own.

    Raises:
        DigestMismatch: the digest in `name` matches none of the documents.
    """
    if name.digest and name.digest not in map(digests.of_bytes, documents):
        raise DigestMismatch(
            f"the image received for {name.familiar} does not match its digest; check the node that sent it"
        )
    return (replace(name, tag=None),) if name.digest else ()


def nested_indexes(roots: Collection[str], find_blob: Callable[[str], bytes | None]) -> set[str]:
    """Returns the digests of the stored indexes among `roots` and below them."""
    found: set[str] = set()
    pending = list(roots)
    while pending:
        digest = pending.pop()
        if digest not in found and (raw := find_blob(digest)) and (listed := _listed(raw)):
            found.add(digest)
            pending += listed
    return found


def _listed(raw: bytes) -> list[str]:
    with contextlib.suppress(ArchiveRefused):
        if isinstance(index := manifests.read(raw, ""), manifests.ImageIndex):
            return [entry.digest for entry in index.entries]
    return []
