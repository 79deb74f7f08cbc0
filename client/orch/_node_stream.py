"""Streams between the client and a node, which a manager relays. Exec, attach, copies and image transfers use them."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, Final, Self

from orch._connection.connection import Connection
from orch_proto.control_pb2 import ExecRequest, ExecStart, SendToNodeRequest, SendToNodeStart, TransferVolumeRequest
from orch_proto.node_pb2 import RelayCall, RelayInput, RelayOutput, RelayResult
from orch_rpc.errors import Cancelled, Unavailable, from_call_error, rpc_errors

_QUEUE_FRAMES: Final = 4
_NODE_CALL_TIMEOUT_S: Final = 4 * 3600.0  # generous, because images can be large
_FRAME_BYTES: Final = 256 * 1024
type _Start = ExecRequest | SendToNodeRequest | TransferVolumeRequest


class NodeStream:
    """A bidirectional streaming call to a node, which a manager relays.

    Use it in an ``async with`` block; leaving the block cancels the call. The call starts with the first read.
    Iterating over the stream yields the node's messages, of which the last has the field ``result``.
    """

    def __init__(self, method: Callable[..., Any], start: _Start, action: str) -> None:
        self._action = action
        self._inputs: asyncio.Queue[RelayInput] = asyncio.Queue(_QUEUE_FRAMES)
        self._outputs: AsyncGenerator[RelayOutput] = method(self._requests(start))
        self._feeders: list[asyncio.Task[None]] = []
        self._accepted = asyncio.Event()
        self._has_ended = False
        #: The timeout scope of the read in progress. It has no deadline, and is only made to expire in order to
        #: interrupt the read with `_interruption`.
        self._reading: asyncio.Timeout | None = None
        self._interruption: Exception | None = None

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self._end_input()
        self._interrupt(Cancelled(f"cannot {self._action}", "the stream was closed"))
        if self._reading is None:  # otherwise the interrupted read cancels the call
            await self._outputs.aclose()
        await asyncio.gather(*self._feeders, return_exceptions=True)

    async def __aiter__(self) -> AsyncIterator[RelayOutput]:
        while True:
            output = await self.receive()
            yield output
            if output.HasField("result"):
                return

    async def _requests(self, request: _Start) -> AsyncIterator[Any]:
        try:
            while not self._has_ended:
                yield request
                request = type(request)(input=await self._inputs.get())
        # gRPC drops this iterator when a write fails. While nobody is reading, that is the only sign that the call has
        # ended.
        finally:
            self._end_input()

    def _end_input(self) -> None:
        if self._has_ended:
            return
        self._has_ended = True
        for feeder in self._feeders:
            feeder.cancel()
        while not self._inputs.empty():  # releases waiting senders
            self._inputs.get_nowait()
        self.send_now(RelayInput())  # Wake the request iterator, which gRPC leaves waiting after the call has finished.

    def _interrupt(self, error: Exception) -> None:
        if self._interruption is None:
            self._interruption = error
            if self._reading is not None:
                self._reading.reschedule(0)

    async def send(self, message: RelayInput) -> None:
        """Sends one input message to the node, and waits if the node is not keeping up.

        A message may carry at most 256 KiB of data.

        Raises:
            Cancelled: the call has ended.
        """
        if self._has_ended:
            raise Cancelled("cannot send input", "the call has ended")
        await self._inputs.put(message)

    async def write(self, data: bytes) -> None:
        """Sends data of any size to the node, split into messages. It waits and raises errors as `send` does."""
        for offset in range(0, len(data), _FRAME_BYTES):
            await self.send(RelayInput(data=data[offset : offset + _FRAME_BYTES]))

    def send_now(self, message: RelayInput) -> None:
        """Queues an input message without waiting, for use in signal handlers. If the queue is full, it is dropped."""
        if not self._inputs.full():
            self._inputs.put_nowait(message)

    def feed(self, sender: Coroutine[Any, Any, None]) -> None:
        """Runs a coroutine that sends input in a background task, which is cancelled when the call ends.

        If the coroutine fails, the call is cancelled and `receive` raises the coroutine's exception.
        """

        async def run() -> None:
            try:
                await sender
            except Exception as error:
                self._interrupt(error)

        if self._has_ended:
            sender.close()
            return
        feeder = asyncio.create_task(run())
        self._feeders.append(feeder)
        # Close the coroutine even if its task is cancelled before it has started.
        feeder.add_done_callback(lambda _: sender.close())

    async def accepted(self) -> None:
        """Waits until the node's first response has been received, which shows that the call was accepted.

        Call this before writing. If a write races with a refusal of the call, gRPC reports an internal error instead of
        the refusal.
        """
        await self._accepted.wait()

    def upload(self, chunks: bytes | AsyncIterable[bytes]) -> None:
        """Uploads data in the background once the node has accepted the call, and then signals the end of the data.

        If the upload fails, the call is cancelled and `receive` raises the exception.
        """

        async def send_all() -> None:
            await self.accepted()
            if isinstance(chunks, bytes):
                await self.write(chunks)
            else:
                async for chunk in chunks:
                    await self.write(chunk)
            await self.send(RelayInput(end_of_data=True))

        self.feed(send_all())

    async def receive(self) -> RelayOutput:
        """Returns the node's next message. Cancelling this method cancels the whole call.

        Raises:
            OrchError: the call failed in transit or on the node.
        """
        try:
            output = await self._read()
        except BaseException:
            self._end_input()
            self._interrupt(Cancelled(f"cannot {self._action}", "an earlier read failed or was cancelled"))
            raise
        self._accepted.set()
        if output.HasField("result"):
            self._end_input()
        return output

    async def _read(self) -> RelayOutput:
        output = None
        if self._interruption is None:
            try:
                with suppress(TimeoutError), rpc_errors(self._action):
                    async with asyncio.timeout(None) as self._reading:
                        output = await anext(self._outputs, None)
            finally:
                self._reading = None
        if self._interruption is not None:
            await self._outputs.aclose()
            raise self._interruption
        if output is None:
            why = "the node ended the call without a result"
            raise Unavailable(f"cannot {self._action}", why, "check the orchd log on the node")
        if output.HasField("error"):
            raise from_call_error(output.error.code, output.error.message)
        return output

    async def result(self) -> RelayResult:
        """Discards messages until the result arrives, and returns it. Raises the same errors as `receive`."""
        while True:
            output = await self.receive()
            if output.HasField("result"):
                return output.result


def task_stream(connection: Connection, start: ExecStart, action: str) -> NodeStream:
    """Returns a `NodeStream` for a call that concerns one task, such as an exec, to the node that runs the task.

    `action` says what the call does, for error messages of the form "cannot ACTION".
    """
    return NodeStream(connection.control.Exec, ExecRequest(start=start), action)


def node_stream(connection: Connection, call: RelayCall, action: str, node: str = "") -> NodeStream:
    """Returns a `NodeStream` for a call to a node, or to the connected manager's node if `node` is empty.

    `action` says what the call does, for error messages of the form "cannot ACTION".
    """
    start = SendToNodeRequest(start=SendToNodeStart(node=node, call=call))
    return NodeStream(partial(connection.control.SendToNode, timeout=_NODE_CALL_TIMEOUT_S), start, action)
