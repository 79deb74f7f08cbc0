"""Serves a streaming call, such as exec or logs, for a local client without relaying it through a manager."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import suppress
from typing import Any

from orch_agent.local_control.view import LocalView
from orch_proto.dispatcher_pb2 import RelayDown, RelayUp
from orch_proto.node_pb2 import RelayCall, RelayOutput
from orch_rpc.authorization import current_call
from orch_rpc.errors import OrchError, Unavailable


class _LoopbackStream:
    """An in-memory `Stream` between a local client's call and the agent's handler, in place of a manager's relay.

    Each sender waits until its message has been read, which keeps the queues short.
    """

    def __init__(self) -> None:
        self._inputs: asyncio.Queue[RelayDown] = asyncio.Queue()
        self._outputs: asyncio.Queue[RelayOutput] = asyncio.Queue()
        self._taken = asyncio.Event()
        self.closed = asyncio.Event()

    async def read(self) -> RelayDown | None:
        if self.closed.is_set():
            return None
        try:
            message = await self._inputs.get()
        except asyncio.QueueShutDown:
            return None
        self._inputs.task_done()
        return message

    async def write(self, message: RelayUp) -> None:
        if self.closed.is_set():
            raise asyncio.InvalidStateError("the call has finished")  # as in gRPC
        self._taken.clear()
        self._outputs.put_nowait(message.output)
        await self._taken.wait()

    async def done_writing(self) -> None:
        self.close()

    async def feed(self, requests: AsyncIterator[Any]) -> None:
        try:
            async for request in requests:
                if request.HasField("input"):
                    self._inputs.put_nowait(RelayDown(input=request.input))
                    await self._inputs.join()
        except OrchError, asyncio.QueueShutDown:
            self.close()

    async def next_output(self) -> RelayOutput:
        output = await self._outputs.get()
        self._taken.set()
        return output

    def close(self) -> None:
        self.closed.set()
        self._taken.set()
        self._inputs.shutdown()
        self._outputs.shutdown()


async def relay_locally(
    view: LocalView, call: RelayCall, requests: AsyncIterator[Any] | None = None
) -> AsyncGenerator[RelayOutput]:
    """Runs a streaming call, such as exec or logs, in this node's agent, and yields its output.

    `requests` is the client's input. The last output is the call's result or error.

    Raises:
        Unavailable: the agent stopped during the call.
    """
    stream = _LoopbackStream()
    call.client = current_call().caller.share

    async def serve() -> None:
        try:
            with suppress(asyncio.InvalidStateError):
                await view.relay.respond(call, stream, stream.closed)
        finally:
            stream.close()

    # Run the call under the agent, so that it can still clean up after the client disconnects.
    view.spawn(serve())
    feeding = asyncio.create_task(stream.feed(requests)) if requests is not None else None
    try:
        while True:
            output = await stream.next_output()
            yield output
            if output.WhichOneof("output") in {"result", "error"}:
                return
    except asyncio.QueueShutDown:
        raise Unavailable("the call was interrupted", "the node ended it without a result", "try again") from None
    finally:
        stream.close()
        if feeding is not None:
            feeding.cancel()
