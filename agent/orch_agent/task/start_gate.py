"""Lets clients attach to a container between its creation and its start, so that they miss no output."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from orch_agent.runtime import ContainerRequest, ContainerView, Runtime


class StartGate:
    """Delays a container's start until the clients that were waiting for its creation have attached to it."""

    def __init__(self) -> None:
        self._opened = asyncio.Event()
        self._clients: set[asyncio.Future[None]] = set()

    @asynccontextmanager
    async def delay_start(self) -> AsyncIterator[asyncio.Event]:
        """Keeps the container from starting until the block exits, so that a client can attach first.

        Yields an event that is set once the container has been created or its start has been abandoned.
        """
        done = asyncio.get_running_loop().create_future()
        self._clients.add(done)
        try:
            yield self._opened
        finally:
            self._clients.remove(done)
            done.set_result(None)

    def open(self) -> None:
        """Wakes the clients that wait to attach, because the container now exists or will never be created."""
        self._opened.set()

    async def start(self, runtime: Runtime, task_id: str, request: ContainerRequest) -> ContainerView:
        """Creates and starts a container, and lets any waiting clients attach between those two steps.

        Raises the same errors as `Runtime.run`.
        """
        if not self._clients:
            return await runtime.run(task_id, request)
        await runtime.run(task_id, request, start=False)
        self.open()
        if self._clients:
            await asyncio.wait(self._clients)
        return await runtime.start(task_id)
