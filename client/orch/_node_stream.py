"""Streams between the client and a node, which a manager relays. Exec, attach, copies and image transfers use them."""

from __future__ import annotations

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
_Start = ExecRequest | SendToNodeRequest | TransferVolumeRequest


class NodeStream:
    """A call to a node with input and output. Enter it with ``async with``; leaving the block cancels the call.

    The call starts with the first read. Iterating over it yields the node's messages. The last one has the field
    ``result``.
    """

    def __init__(self, method: Callable[..., Any], start: _Start, action: str) -> None:
        self._action = action
        self._inputs: asyncio.Queue[RelayInput] = asyncio.Queue(_QUEUE_FRAMES)
        self._outputs: AsyncGenerator[RelayOutput] = method(self._requests(start))
        self._feeders: list[asyncio.Task[None]] = []
        self._accepted = asyncio.Event()
        self._has_ended = False
        #: The scope of the current read. It expires only to interrupt the read with `_interruption`.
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
        finally:  # gRPC drops the iterator when a write fails, which is the only sign of the end while nobody reads
            self._end_input()

    def _end_input(self) -> None:
        if self._has_ended:
            return
        self._has_ended = True
        for feeder in self._feeders:
            feeder.cancel()
        while not self._inputs.empty():  # releases waiting senders
            self._inputs.get_nowait()
        self.send_now(RelayInput())  # gRPC leaves the request iterator of a finished call waiting

    def _interrupt(self, error: Exception) -> None:
        if self._interruption is None:
            self._interruption = error
            if self._reading is not None:
                self._reading.reschedule(0)

    async def send(self, message: RelayInput) -> None:
        """Sends input, and waits if the node is slow. Data is limited to 256 KiB per message.

        Raises:
            Cancelled: the call has ended.
        """
        if self._has_ended:
            raise Cancelled("cannot send input", "the call has ended")
        await self._inputs.put(message)

    async def write(self, data: bytes) -> None:
        """Sends data of any size, like `send`."""
        for offset in range(0, len(data), _FRAME_BYTES):
            await self.send(RelayInput(data=data[offset : offset + _FRAME_BYTES]))

    def send_now(self, message: RelayInput) -> None:
        """Sends input without waiting, for signal handlers. Drops it if the node is not reading."""
        if not self._inputs.full():
            self._inputs.put_nowait(message)

    def feed(self, sender: Coroutine[Any, Any, None]) -> None:
        """Runs a coroutine that sends input, for as long as the call lasts.

        If it fails, the call is cancelled and `receive` raises its exception.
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
        feeder.add_done_callback(lambda _: sender.close())  # it may be cancelled before its first step

    async def accepted(self) -> None:
        """Waits for the first response. If a write races with a refusal, gRPC reports an internal error instead."""
        await self._accepted.wait()

    def upload(self, chunks: bytes | AsyncIterable[bytes]) -> None:
        """Sends data and then the end of data, once the node has accepted the call. Failures are as in `feed`."""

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
        """Returns the node's next message. Cancelling it cancels the call.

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
    """Returns a stream to the node of a running task. `action` completes the message "cannot ..."."""
    return NodeStream(connection.control.Exec, ExecRequest(start=start), action)


def node_stream(connection: Connection, call: RelayCall, action: str, node: str = "") -> NodeStream:
    """Returns a stream to a node, or to the manager's own if `node` is empty. `action` is as in `task_stream`."""
    start = SendToNodeRequest(start=SendToNodeStart(node=node, call=call))
    return NodeStream(partial(connection.control.SendToNode, timeout=_NODE_CALL_TIMEOUT_S), start, action)
