"""Links an image to its registry digests through its original manifest and indexes.

A deploy pins an image as `registry/name@sha256:…`. That digest identifies an index or manifest, which identifies the
config, which identifies the layers. A node that receives an image from a peer verifies this chain, so it need not trust
the peer.
"""

import contextlib
from collections.abc import Callable, Collection
from dataclasses import replace

from orch_images import digests, manifests
from orch_images.errors import ArchiveRefused, DigestMismatch
from orch_images.manifests import Manifest
from orch_images.reference import Reference


def referring_documents(image_id: str, documents: Collection[bytes]) -> tuple[bytes, ...]:
    """Returns the manifests and indexes among `documents` that lead to the image with this ID.

    The manifests whose config is the image's come first, followed by the indexes that list them, directly or through
    other indexes.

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
    """Verifies the digest in the name of an image that another node has sent, and returns the names to store.

    `documents` are the image's manifest and indexes from `referring_documents`. The result is `name` without its tag,
    or empty if `name` has no digest. The digests of the other documents never become names, because anyone can write an
    index that lists this image next to an image of their own.

    Raises:
        DigestMismatch: the digest in `name` matches none of the documents.
    """
    if name.digest and name.digest not in map(digests.of_bytes, documents):
        raise DigestMismatch(
            f"the image received for {name.familiar} does not match its digest; check the node that sent it"
        )
    return (replace(name, tag=None),) if name.digest else ()


def stored_below(roots: Collection[str], image_ids: Collection[str], find: Callable[[str], bytes | None]) -> set[str]:
    """Returns the digests of the stored indexes and manifests that are reachable from the digests `roots`.

    A manifest is included only if its image is among `image_ids`. `find` returns a stored document by digest, or None
    if it is missing.
    """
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
