"""Bidirectional streams to running tasks, relayed by a manager."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

from orch_cli.connection import calling
from orch_cli.errors import CliError
from orch_proto.control_pb2 import ExecRequest, ExecStart
from orch_proto.node_pb2 import RelayInput, RelayOutput
from orch_rpc.errors import from_call_error

if TYPE_CHECKING:
    from orch_proto.control_pb2_grpc import ControlAsyncStub

_QUEUE_FRAMES = 16


class TaskStream:
    """A stream to the node that runs a task. Open one with `task_stream`."""

    def __init__(self, action: str) -> None:
        self._doing = action
        self._frames: asyncio.Queue[RelayInput] = asyncio.Queue(_QUEUE_FRAMES)
        self._outputs: AsyncIterator[RelayOutput]

    def open(self, stub: ControlAsyncStub, start: ExecStart) -> None:
        """Starts the call."""
        self._outputs = aiter(stub.Exec(self._requests(start)))

    async def _requests(self, start: ExecStart) -> AsyncIterator[ExecRequest]:
        yield ExecRequest(start=start)
        while True:
            yield ExecRequest(input=await self._frames.get())

    async def send(self, frame: RelayInput) -> None:
        """Sends a frame, waiting if the queue is full."""
        await self._frames.put(frame)

    def send_now(self, frame: RelayInput) -> None:
        """Sends a frame without waiting, for signal handlers. Drops it if the queue is full."""
        if not self._frames.full():
            self._frames.put_nowait(frame)

    async def outputs(self) -> AsyncIterator[RelayOutput]:
        """Yields the node's messages, ending with the result.

        Raises:
            OrchError: the call failed in transit or on the node.
            CliError: the stream ended without a result.
        """
        with calling(self._doing):
            async for output in self._outputs:
                which = output.WhichOneof("output")
                if which == "error":
                    raise from_call_error(output.error.code, output.error.message)
                yield output
                if which == "result":
                    return
        raise CliError(
            f"cannot {self._doing}", "the node ended the call without a result", "check the orchd log on the node"
        )


@asynccontextmanager
async def task_stream(stub: ControlAsyncStub, start: ExecStart, action: str) -> AsyncIterator[TaskStream]:
    """Opens a stream to a task.

    Args:
        stub: the control API.
        start: the target and the call.
        action: a description for error messages, such as "run a command in web".
    """
    stream = TaskStream(action)
    stream.open(stub, start)
    yield stream
