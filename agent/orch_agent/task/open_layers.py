"""Keeps a container from being started or deleted while a file copy has the container's writable layer open."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

POLL_S: Final = 0.02
#: The ID prefix of a temporary container, which the runtime creates only to mount another container's files.
PLACEHOLDER_PREFIX: Final = "files-"


class OpenLayers(set[str]):
    """The set of containers, by `container_key`, whose writable layers are open for a file copy."""

    @contextmanager
    def mark_open(self, key: str) -> Iterator[None]:
        """Marks a container's writable layer as open for a file copy during the block."""
        self.add(key)
        try:
            yield
        finally:
            self.discard(key)

    async def wait(self, key: str) -> None:
        """Waits until no file copy has a container's writable layer open."""
        while key in self:  # noqa: ASYNC110 -- only while a copy is in progress
            await asyncio.sleep(POLL_S)
