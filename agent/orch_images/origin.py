"""By what a registry knows an image: its manifest, and the index that led to it, kept and passed on byte by byte.

A deploy pins `registry/name@sha256:…`. The digest names an index or a manifest, which names the image's config, which
names its layers. Who gets an image from another node follows that chain, and needs to believe nobody.
"""

import contextlib
from collections.abc import Callable, Collection
from dataclasses import replace

from orch_images import digests, manifests
from orch_images.errors import ArchiveRefused, DigestMismatch
from orch_images.manifests import Manifest
from orch_images.reference import Reference


def leading_to(image_id: str, documents: Collection[bytes]) -> tuple[bytes, ...]:
    """The documents that lead to an image, its manifest first; others are left out.

    Raises:
        ArchiveRefused: one is malformed.
    """
    targets = {digests.of_bytes(raw): manifests.read(raw, "") for raw in documents}
    by_digest = {digests.of_bytes(raw): raw for raw in documents}
    found = [key for key, read in targets.items() if isinstance(read, Manifest) and read.config.digest == image_id]
    for _ in documents:  # indexes may lie within indexes
        found += [
            key
            for key, read in targets.items()
            if key not in found and not isinstance(read, Manifest) and any(one.digest in found for one in read.entries)
        ]
    return tuple(by_digest[key] for key in found)


def names(name: Reference, documents: Collection[bytes]) -> tuple[Reference, ...]:
    """An image's names by the digests of the documents that lead to it, as `leading_to` gave them.

    Raises:
        DigestMismatch: `name` has a digest that is none of theirs.
    """
    known = [digests.of_bytes(raw) for raw in documents]
    if name.digest and name.digest not in known:
        raise DigestMismatch(f"what was sent for {name.familiar} is not what its digest names; look at that node")
    # Only the outermost index is valid for all platforms.
    listed = {digest for raw in documents for digest in _listed(raw)}
    named = [digest for digest in known if digest not in listed or (digest == name.digest != known[0])]
    return tuple(replace(name, tag=None, digest=digest) for digest in named)


def nested_indexes(roots: Collection[str], find_blob: Callable[[str], bytes | None]) -> set[str]:
    """The digests of the stored indexes among `roots` and below them."""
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
