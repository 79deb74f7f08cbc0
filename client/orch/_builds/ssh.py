"""Forwards SSH agents to build steps. Private keys never leave the client."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing, suppress

from orch._builds.source import BuildSource
from orch_model.builds import session as protocol
from orch_model.builds.session import AGENT_CONNECTIONS_MAX, AGENT_NUMBER_BYTES
from orch_support.cancellation import TaskGroup

#: The most requests that may be queued on one agent connection. A build step waits for the reply to each request, so
#: only a misbehaving step reaches this limit.
_QUEUED_REQUESTS_MAX = 8


class SshAgentProxy:
    """Relays the SSH agent connections of build steps on the node to the SSH agents of a `BuildSource`.

    Args:
        source: provides the SSH agents.
        send: sends protocol frames to the node.
        group: the task group in which each connection is forwarded.
    """

    def __init__(self, source: BuildSource, send: Callable[[bytes], Awaitable[None]], group: TaskGroup) -> None:
        self._source = source
        self._send = send
        self._group = group
        self._open: dict[bytes, tuple[asyncio.Task[None], asyncio.Queue[bytes]]] = {}

    async def received(self, kind: bytes, content: bytes) -> None:
        """Handles a frame from the node that opens, writes to or closes an agent connection."""
        number, rest = content[:AGENT_NUMBER_BYTES], content[AGENT_NUMBER_BYTES:]
        if number in self._open:
            task, requests = self._open[number]
            if kind == protocol.AGENT_DATA and not requests.full():
                requests.put_nowait(rest)
                return
            task.cancel()
            del self._open[number]
        elif kind != protocol.AGENT_OPEN:
            return
        elif len(self._open) < AGENT_CONNECTIONS_MAX:
            requests = asyncio.Queue(_QUEUED_REQUESTS_MAX)
            forwarding = self._forward(number, rest.decode(errors="replace"), requests)
            self._open[number] = self._group.create_task(forwarding), requests
            return
        await self._send(protocol.frame(protocol.AGENT_CLOSE, number))

    def close(self) -> None:
        """Ends the open agent connections."""
        for task, _ in self._open.values():
            task.cancel()

    async def _forward(self, number: bytes, name: str, queue: asyncio.Queue[bytes]) -> None:
        async def requests() -> AsyncIterator[bytes]:
            while True:
                yield await queue.get()

        with suppress(OSError):  # If the SSH agent fails, the build step just sees its connection close.
            if await self._source.has_agent(name):
                async with aclosing(self._source.agent(name, requests())) as answers:
                    async for data in answers:
                        await self._send(protocol.frame(protocol.AGENT_DATA, number + data))
        await self._send(protocol.frame(protocol.AGENT_CLOSE, number))
        self._open.pop(number, None)
