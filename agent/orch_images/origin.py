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
    by_digest = {digests.of_bytes(raw): raw for raw in documents}
    found = []
    indexes = {}
    for digest, raw in by_digest.items():
        document = manifests.read(raw, "")
        if not isinstance(document, Manifest):
            indexes[digest] = {entry.digest for entry in document.entries}
        elif document.config.digest == image_id:
            found.append(digest)
    for _ in documents:  # Indexes can be nested, and each round climbs one level.
        found += [digest for digest, listed in indexes.items() if digest not in found and listed.intersection(found)]
    return tuple(by_digest[digest] for digest in found)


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


def stored_below(roots: Collection[str], image_ids: Collection[str], find: Callable[[str], bytes | None]) -> set[str]:
    """Returns the digests of the stored indexes among `roots` and below them, and of the manifests of `image_ids`."""
    found: set[str] = set()
    pending = list(roots)
    while pending:
        digest = pending.pop()
        if digest in found:
            continue
        raw = find(digest)
        if not raw:
            continue
        with contextlib.suppress(ArchiveRefused):
            document = manifests.read(raw, "")
            if not isinstance(document, Manifest):
                found.add(digest)
                pending += [entry.digest for entry in document.entries]
            elif document.config.digest in image_ids:
                found.add(digest)
    return found
