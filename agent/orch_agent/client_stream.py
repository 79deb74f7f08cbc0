"""The node's end of a client call that a manager relays, such as `orch exec`: reads input and sends output."""

import asyncio
from collections.abc import Coroutine
from typing import Any, Protocol

from orch_proto import dispatcher_pb2 as dispatcher
from orch_proto import node_pb2 as calls

FLUSH_TIMEOUT_S = 60.0
_LAST_INPUT_S = 1.0


class Stream(Protocol):
    """The transport of a relayed call: a gRPC stream to a manager, or a loopback for a client on this node."""

    async def read(self) -> object:
        """Returns the next `RelayDown`, or something else at the end of the stream."""

    async def write(self, message: dispatcher.RelayUp, /) -> None:
        """Sends a message."""

    async def done_writing(self) -> None:
        """Closes the sending side."""


class ClientStream:
    """The node's two-way stream to the client of a relayed call, such as an exec or a copy.

    Several asyncio tasks may send on the stream, but only one may read from it.
    """

    def __init__(self, stream: Stream, abandoned: asyncio.Event | None = None) -> None:
        self._stream = stream
        self._abandoned = abandoned or asyncio.Event()
        self._send_lock = asyncio.Lock()

    async def send(self, output: calls.RelayOutput) -> None:
        """Sends output to the client. Waits if the client reads slowly."""
        async with self._send_lock:
            await self._stream.write(dispatcher.RelayUp(output=output))

    async def finish(self, listening: asyncio.Task[None]) -> None:
        """Ends the stream gracefully: closes the sending side, then waits for the reading side to end.

        `listening` is the asyncio task that reads the client's frames, and gets up to `FLUSH_TIMEOUT_S` to finish.
        Cancelling the read or the call instead would discard output that is still in flight.
        """
        await self._stream.done_writing()
        await asyncio.wait({listening}, timeout=FLUSH_TIMEOUT_S)

    async def until_abandoned(self) -> None:
        """Waits until the client has gone and its last input has had time to arrive, without reading that input."""
        await self._abandoned.wait()
        await asyncio.sleep(_LAST_INPUT_S)

    async def _until_disconnected(self) -> None:
        """Discards the client's input until the client disconnects."""
        while await self.next_input() is not None:
            pass

    async def run_while_connected(self, work: Coroutine[Any, Any, None]) -> None:
        """Runs `work`, which must not read input, and then ends the stream. Cancels it if the client disconnects."""
        listening, working = asyncio.create_task(self._until_disconnected()), asyncio.create_task(work)
        try:
            await asyncio.wait({listening, working}, return_when=asyncio.FIRST_COMPLETED)
            if working.done():
                working.result()
                await self.finish(listening)
        finally:
            listening.cancel()
            working.cancel()
            await asyncio.gather(listening, working, return_exceptions=True)

    async def next_input(self) -> calls.RelayInput | None:
        """Returns the next input frame, or None if the client has disconnected."""
        message = await self._stream.read()
        if not isinstance(message, dispatcher.RelayDown) or message.input.WhichOneof("input") == "cancel":
            return None
        return message.input
