"""Calls to the node that runs a container."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Coroutine
from typing import Any, Final, Self

from orch_gateway.backend import Backend
from orch_gateway.docker.routing import ApiRequest
from orch_gateway.docker.streams import FrameKind, HijackedConnection
from orch_proto.control_pb2 import ExecRequest, ExecStart
from orch_proto.node_pb2 import RelayCall, RelayInput, RelayOutput, RelayResult, TerminalSize
from orch_rpc.errors import InvalidArgument, Unavailable, from_call_error, rpc_errors

_QUEUE_FRAMES: Final = 4
MAX_TERMINAL_SIZE: Final = 65535


class ContainerCall:
    """A stream to a running container. Leaving the context cancels it."""

    def __init__(self, backend: Backend, task_id: str, call: RelayCall) -> None:
        self._inputs: asyncio.Queue[RelayInput] = asyncio.Queue(_QUEUE_FRAMES)
        self._rpc = backend.control.Exec(self._requests(ExecStart(target=task_id, task_call=call)))
        self._outputs = aiter(self._rpc)
        self._feeders: list[asyncio.Task[None]] = []
        self._closed = False

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._rpc.aclose()  # type: ignore[attr-defined]
        self._closed = True
        self.send_now(RelayInput())  # gRPC leaves the request iterator of a finished call waiting.
        for feeder in self._feeders:
            feeder.cancel()
        await asyncio.gather(*self._feeders, return_exceptions=True)

    async def _requests(self, start: ExecStart) -> AsyncIterator[ExecRequest]:
        request = ExecRequest(start=start)
        while not self._closed:
            yield request
            request = ExecRequest(input=await self._inputs.get())

    async def send(self, message: RelayInput) -> None:
        """Sends input, and waits if the container is slow."""
        await self._inputs.put(message)

    def send_now(self, message: RelayInput) -> None:
        """Sends a message, or drops it if the container is not reading its input."""
        if not self._inputs.full():
            self._inputs.put_nowait(message)

    def feed(self, sender: Coroutine[Any, Any, None]) -> None:
        """Runs a coroutine that sends input, for as long as the call lasts."""
        self._feeders.append(asyncio.create_task(sender))

    async def receive(self) -> RelayOutput:
        """Returns the node's next message. The last one is the result.

        Raises:
            OrchError: the call failed in transit or on the node.
        """
        with rpc_errors("reach the container"):
            output = await anext(self._outputs, None)
        if output is None:
            raise Unavailable("the node ended the call without a result", "", "check the orchd log on the node")
        if output.HasField("error"):
            raise from_call_error(output.error.code, output.error.message)
        return output

    async def result(self) -> RelayResult:
        """Discards messages until the result arrives."""
        while not (output := await self.receive()).HasField("result"):
            pass
        return output.result

    async def connect(self, connection: HijackedConnection, *, stdin: bool, stdout: bool, stderr: bool) -> RelayResult:
        """Connects the selected streams of the process to a client until the process exits."""
        if stdin:
            self.feed(self._forward_input(connection))
        while not (output := await self.receive()).HasField("result"):
            if stdout and output.exec_output.stdout:
                await connection.write(FrameKind.STDOUT, output.exec_output.stdout)
            if stderr and output.exec_output.stderr:
                await connection.write(FrameKind.STDERR, output.exec_output.stderr)
        return output.result

    async def _forward_input(self, connection: HijackedConnection) -> None:
        while data := await connection.read():
            await self.send(RelayInput(data=data))
        await self.send(RelayInput(end_of_data=True))


async def call_container(backend: Backend, task_id: str, call: RelayCall) -> RelayResult:
    """Makes a call that has no input, and returns its result."""
    async with ContainerCall(backend, task_id, call) as stream:
        return await stream.result()


def requested_size(request: ApiRequest) -> TerminalSize:
    """Returns the parameters of a resize request. Raises `InvalidArgument` if they are out of range."""
    rows, columns = request.integer("h"), request.integer("w")
    if not (0 <= rows <= MAX_TERMINAL_SIZE and 0 <= columns <= MAX_TERMINAL_SIZE):
        raise InvalidArgument("invalid terminal size", f"h and w must be from 0 to {MAX_TERMINAL_SIZE}")
    return TerminalSize(rows=rows, columns=columns)
