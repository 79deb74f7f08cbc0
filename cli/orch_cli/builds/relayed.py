"""Builds on any node by relaying the build protocol through a manager."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING

from orch_cli.builds.client import Progress, build
from orch_cli.builds.used_registries import used_registries
from orch_cli.connection import calling
from orch_cli.errors import CliError
from orch_model.builds.session import BuildSession, SessionBroken
from orch_model.builds.spec import Build
from orch_proto import defaults
from orch_proto.control_pb2 import SendToNodeRequest, SendToNodeStart
from orch_proto.node_pb2 import ImageBuildCall, RelayCall, RelayInput
from orch_rpc.errors import OrchError, from_call_error

if TYPE_CHECKING:
    from orch_proto.control_pb2_grpc import ControlAsyncStub

TIMEOUT_S = 3600.0 * 4  # generous, because images can be large
_OUTCOME_WAIT_S = 2.0


async def build_through_manager(stub: ControlAsyncStub, spec: Build, node: str, progress: Progress | None) -> str:
    """Builds an image on a node (by default the manager's) and returns its ID.

    Raises:
        CliError: the build failed.
        OrchError: the node is unreachable.
    """
    ours, theirs = socket.socketpair()
    action = f"build the image {spec.image}" if spec.image else "build the image"
    call = ImageBuildCall()

    def run_session() -> str:
        with ours:
            return build(
                BuildSession(ours), spec, progress, lambda request: call.registries.extend(used_registries(request))
            )

    session_task = asyncio.create_task(asyncio.to_thread(run_session))
    relay_task = asyncio.create_task(_relay(stub, theirs, node, call, action))
    try:
        await asyncio.wait((session_task, relay_task), return_when=asyncio.FIRST_COMPLETED)
        if relay_task.done() and relay_task.exception() is not None:
            try:
                await session_task
            except CliError as error:
                if not isinstance(error.__cause__, SessionBroken):
                    raise  # the build error is more useful than the relay error
            await relay_task
        # Hanging up before the node has ended the call would record the build as cancelled.
        await asyncio.wait((relay_task,), timeout=_OUTCOME_WAIT_S)
        return await session_task
    finally:
        relay_task.cancel()
        with contextlib.suppress(asyncio.CancelledError, OrchError):
            await relay_task


async def _relay(
    stub: ControlAsyncStub, connection: socket.socket, node: str, call: ImageBuildCall, action: str
) -> None:
    """Copies bytes in both directions between the build session's socket and the relay."""
    connection.setblocking(False)  # noqa: FBT003 -- positional-only
    reader, writer = await asyncio.open_unix_connection(sock=connection)

    async def requests(data: bytes) -> AsyncIterator[SendToNodeRequest]:
        yield SendToNodeRequest(start=SendToNodeStart(node=node, call=RelayCall(image_build=call)))
        while data:
            yield SendToNodeRequest(input=RelayInput(data=data))
            data = await reader.read(defaults.RELAY_CHUNK_BYTES)

    try:
        # The session completes `call` before it sends its first byte.
        if not (first := await reader.read(defaults.RELAY_CHUNK_BYTES)):
            return
        with calling(action):
            async for output in stub.SendToNode(requests(first), timeout=TIMEOUT_S):
                match output.WhichOneof("output"):
                    case "data":
                        writer.write(output.data)
                        await writer.drain()
                    case "error":
                        raise from_call_error(output.error.code, output.error.message)
                    case "result":
                        return
    finally:
        writer.close()
