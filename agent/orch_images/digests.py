"""Content digests, and a reader that hashes a stream."""

import hashlib
import re
from typing import Protocol

from orch_images.errors import ArchiveRefused

_DIGEST = re.compile(r"sha256:([0-9a-f]{64})\Z")
CHUNK_BYTES = 1024 * 1024


class ByteSource(Protocol):
    """A readable stream of bytes."""

    def read(self, size: int, /) -> bytes:
        """Reads up to `size` bytes. The result is empty at the end of the stream."""
        ...


def of_bytes(content: bytes) -> str:
    """Returns the digest of bytes in memory."""
    return "sha256:" + hashlib.sha256(content).hexdigest()


def hex_of(digest: str) -> str:
    """Returns the hexadecimal part of a `sha256:` digest.

    Raises:
        ArchiveRefused: the text is not a SHA-256 digest. This check also keeps slashes out of the paths built from
            digests.
    """
    match = _DIGEST.match(digest)
    if not match:
        raise ArchiveRefused(
            f"{digest[:100]!r} is not a supported digest; archives must use sha256: and 64 hexadecimal digits"
        )
    return match.group(1)


def chain_ids(diff_ids: tuple[str, ...]) -> tuple[str, ...]:
    """Returns the chain ID of each layer, lowest first (OCI image specification, config.md, "Layer ChainID")."""
    chains: list[str] = []
    for diff_id in diff_ids:
        hex_of(diff_id)  # The config is untrusted, so check that the diff ID really is a digest.
        chains.append(of_bytes(f"{chains[-1]} {diff_id}".encode()) if chains else diff_id)
    return tuple(chains)


class HashingReader:
    """A reader that hashes all bytes that pass through it."""

    def __init__(self, source: ByteSource) -> None:
        self._source = source
        self._hash = hashlib.sha256()
        self.size_bytes = 0

    def read(self, size: int, /) -> bytes:
        """Reads up to `size` bytes. The result is empty at the end of the stream."""
        data = self._source.read(size)
        self._hash.update(data)
        self.size_bytes += len(data)
        return data

    def drain(self) -> None:
        """Reads to the end, so that the digest covers everything."""
        while self.read(CHUNK_BYTES):
            pass

    def digest(self) -> str:
        """Returns the digest of what has been read so far."""
        return "sha256:" + self._hash.hexdigest()
