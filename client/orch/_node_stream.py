"""Streams between the client and a node, which a manager relays. Exec, attach, copies and image transfers use them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Callable, Coroutine
from typing import Any, Final, Self

from orch._connection.connection import Connection
from orch_proto.control_pb2 import ExecRequest, ExecStart, SendToNodeRequest, SendToNodeStart
from orch_proto.node_pb2 import RelayCall, RelayInput, RelayOutput, RelayResult
from orch_rpc.errors import Unavailable, from_call_error, rpc_errors

_QUEUE_FRAMES: Final = 4


class NodeStream:
    """A call to a node with input and output. Enter it with ``async with``; leaving the block cancels the call.

    Iterating over it yields the node's messages. The last one has the field ``result``.
    """

    def __init__(self, method: Callable[..., Any], start: ExecRequest | SendToNodeRequest, action: str) -> None:
        self._action = action
        self._inputs: asyncio.Queue[RelayInput] = asyncio.Queue(_QUEUE_FRAMES)
        self._outputs: AsyncGenerator[RelayOutput] = method(self._requests(start))
        self._feeders: list[asyncio.Task[None]] = []
        self._feed_error: Exception | None = None
        self._accepted = asyncio.Event()
        self._is_closed = False

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self._is_closed = True
        self.send_now(RelayInput())  # gRPC leaves the request iterator of a finished call waiting
        for feeder in self._feeders:
            feeder.cancel()
        await self._outputs.aclose()
        await asyncio.gather(*self._feeders, return_exceptions=True)

    async def __aiter__(self) -> AsyncIterator[RelayOutput]:
        while not (output := await self.receive()).HasField("result"):
            yield output
        yield output

    async def _requests(self, request: ExecRequest | SendToNodeRequest) -> AsyncIterator[Any]:
        while not self._is_closed:
            yield request
            request = type(request)(input=await self._inputs.get())

    async def send(self, message: RelayInput) -> None:
        """Sends input, and waits if the node is slow. Data is limited to 256 KiB per message."""
        await self._inputs.put(message)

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
                self._feed_error = error
                await self.send(RelayInput(cancel=True))

        self._feeders.append(feeder := asyncio.create_task(run()))
        feeder.add_done_callback(lambda _: sender.close())  # it may be cancelled before its first step

    def upload(self, chunks: AsyncIterable[bytes]) -> None:
        """Sends chunks of at most 256 KiB and then the end of data, once the node has accepted the call."""

        async def send_all() -> None:
            await self._accepted.wait()  # if a write races with a rejection, gRPC reports an internal error instead
            async for chunk in chunks:
                await self.send(RelayInput(data=chunk))
            await self.send(RelayInput(end_of_data=True))

        self.feed(send_all())

    async def receive(self) -> RelayOutput:
        """Returns the node's next message.

        Raises:
            OrchError: the call failed in transit or on the node.
        """
        try:
            with rpc_errors(self._action):
                output = await anext(self._outputs, None)
        finally:
            if self._feed_error is not None:
                raise self._feed_error
        if output is None:
            why = "the node ended the call without a result"
            raise Unavailable(f"cannot {self._action}", why, "check the orchd log on the node")
        if output.HasField("error"):
            raise from_call_error(output.error.code, output.error.message)
        self._accepted.set()
        return output

    async def result(self) -> RelayResult:
        """Discards messages until the result arrives, and returns it. Raises the same errors as `receive`."""
        while not (output := await self.receive()).HasField("result"):
            pass
        return output.result


def task_stream(connection: Connection, start: ExecStart, action: str) -> NodeStream:
    """Returns a stream to the node of a running task. `action` completes the message "cannot ..."."""
    return NodeStream(connection.control.Exec, ExecRequest(start=start), action)


def node_stream(connection: Connection, call: RelayCall, action: str, node: str = "") -> NodeStream:
    """Returns a stream to a node, by default the manager's own. `action` completes the message "cannot ..."."""
    return NodeStream(
        connection.control.SendToNode, SendToNodeRequest(start=SendToNodeStart(node=node, call=call)), action
    )
