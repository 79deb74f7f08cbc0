"""Lets clients attach to a container between its creation and its start, so that they miss no output."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager


class StartGate:
    """Synchronises a task's controller with clients that connect before the container exists."""

    def __init__(self) -> None:
        self._opened = asyncio.Event()
        self._clients: set[asyncio.Future[None]] = set()

    @property
    def has_clients(self) -> bool:
        """Whether any client is waiting."""
        return bool(self._clients)

    @asynccontextmanager
    async def hold(self) -> AsyncIterator[asyncio.Event]:
        """Delays the start until the block exits.

        The event is set once the container is created or the start is abandoned.
        """
        done = asyncio.get_running_loop().create_future()
        self._clients.add(done)
        try:
            yield self._opened
        finally:
            self._clients.remove(done)
            done.set_result(None)

    def open(self) -> None:
        """Lets the clients proceed."""
        self._opened.set()

    async def admit_clients(self) -> None:
        """Lets the clients proceed, and waits until they have attached."""
        self.open()
        if self._clients:
            await asyncio.wait(self._clients)
