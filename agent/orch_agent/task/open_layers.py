"""Keeps a container from being started or deleted while a copy has its writable layer open."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

POLL_S: Final = 0.02
#: Starts the ID of a container that the runtime creates only to mount the files of another.
STAND_IN_PREFIX: Final = "files-"


class OpenLayers(set[str]):
    """The keys of the containers whose files are open."""

    @contextmanager
    def hold(self, key: str) -> Iterator[None]:
        """Marks a container's files as open during the block."""
        self.add(key)
        try:
            yield
        finally:
            self.discard(key)

    async def wait(self, key: str) -> None:
        """Returns once a container's files are not open."""
        while key in self:  # noqa: ASYNC110 -- only while a copy is in progress
            await asyncio.sleep(POLL_S)
