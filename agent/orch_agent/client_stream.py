"""The node's end of a relayed call: reads input frames from the client and sends output back."""

from __future__ import annotations

import asyncio
from typing import Protocol

from orch_proto import dispatcher_pb2 as dispatcher
from orch_proto import node_pb2 as calls

FLUSH_TIMEOUT_S = 60.0


class Stream(Protocol):
    """The transport of a call: a gRPC stream to a manager, or a loopback for a client on this node."""

    async def read(self) -> object:
        """Returns the next `RelayDown`, or something else at the end of the stream."""

    async def write(self, message: dispatcher.RelayUp, /) -> None:
        """Sends a message."""

    async def done_writing(self) -> None:
        """Closes the sending side."""


class ClientStream:
    """A relay stream. Several asyncio tasks may send on it, but only one may read."""

    def __init__(self, stream: Stream) -> None:
        self._stream = stream
        self._send_lock = asyncio.Lock()

    async def send(self, output: calls.RelayOutput) -> None:
        """Sends output to the client. Waits if the client reads slowly."""
        async with self._send_lock:
            await self._stream.write(dispatcher.RelayUp(output=output))

    async def finish(self, listening: asyncio.Task[None]) -> None:
        """Closes the sending side and waits for `listening`, the task that reads frames, to finish.

        Cancelling the read or the call instead would discard output that is still in flight.
        """
        await self._stream.done_writing()
        await asyncio.wait({listening}, timeout=FLUSH_TIMEOUT_S)

    async def next_input(self) -> calls.RelayInput | None:
        """Returns the next input frame, or None if the client has disconnected."""
        message = await self._stream.read()
        if not isinstance(message, dispatcher.RelayDown) or message.input.WhichOneof("input") == "cancel":
            return None
        return message.input
