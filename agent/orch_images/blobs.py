"""Content-addressed storage for image configs, manifests and indexes."""

import contextlib
import os
from collections.abc import Collection
from pathlib import Path

from orch_images import digests
from orch_images.errors import (
    ImageDamaged,
    StoreCorrupt,
)
from orch_support.loggers import report_damage
from orch_support.state_files import write_file

REPAIR_ADVICE = "pull, load or build the image again"


class BlobStore:
    """A directory of small documents, each named after its digest.

    Args:
        directory: the directory, which the caller creates.
        durable: whether writes are synced to disk.
    """

    def __init__(self, directory: Path, *, durable: bool) -> None:
        self.directory = directory
        self._durable = durable

    def path(self, digest: str) -> Path:
        """Returns the path of a blob, whether or not it exists."""
        return self.directory / digests.hex_of(digest)

    def read(self, digest: str) -> bytes:
        """Reads a blob and verifies its digest.

        Raises:
            ImageDamaged: the blob is missing or damaged.
        """
        path = self.path(digest)
        try:
            raw = path.read_bytes()
        except FileNotFoundError:
            raise ImageDamaged(f"{path} is missing; {REPAIR_ADVICE}") from None
        if digests.of_bytes(raw) != digest:
            report_damage(path, f"its image is unusable; {REPAIR_ADVICE}")
            raise ImageDamaged(f"{path} is damaged: its content does not match its digest; {REPAIR_ADVICE}")
        return raw

    def find(self, digest: str) -> bytes | None:
        """Returns a stored config, manifest or index, or None if it is missing or damaged."""
        with contextlib.suppress(StoreCorrupt):
            return self.read(digest)
        return None

    def write(self, raw: bytes) -> str:
        """Stores a blob, or updates its modification time if it is already stored. Returns its digest."""
        digest = digests.of_bytes(raw)
        path = self.path(digest)
        if self.find(digest) is not None:
            os.utime(path)
        else:
            write_file(path, raw, durable=self._durable)
        return digest

    def remove_unreferenced(self, referenced: Collection[str]) -> None:
        """Removes every blob whose digest is not in `referenced`."""
        needed = set(map(self.path, referenced))
        for path in self.directory.iterdir():
            if path not in needed:
                path.unlink()
