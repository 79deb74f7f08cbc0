"""Lets clients attach to a container between its creation and its start, so that they miss no output."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from orch_agent.runtime import ContainerRequest, ContainerView, Runtime


class StartGate:
    """Synchronises a task's controller with clients that connect before the container exists."""

    def __init__(self) -> None:
        self._opened = asyncio.Event()
        self._clients: set[asyncio.Future[None]] = set()

    @asynccontextmanager
    async def delay_start(self) -> AsyncIterator[asyncio.Event]:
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

    async def start(self, runtime: Runtime, task_id: str, request: ContainerRequest) -> ContainerView:
        """Creates and starts a container. Clients that are waiting attach in between. Raises as `Runtime.run`."""
        if not self._clients:
            return await runtime.run(task_id, request)
        await runtime.run(task_id, request, start=False)
        self.open()
        if self._clients:
            await asyncio.wait(self._clients)
        return await runtime.start(task_id)
