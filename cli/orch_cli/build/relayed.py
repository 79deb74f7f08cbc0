"""The long way to a build: through a manager to any node. The conversation is the same, its bytes ride on a relay."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING

from orch_cli.build.client import build
from orch_cli.connection import calling
from orch_cli.errors import CliError
from orch_model.build.session import BuildSession, SessionBroken
from orch_proto import defaults
from orch_proto.control_pb2 import SendToNodeRequest, SendToNodeStart
from orch_proto.node_pb2 import ImageBuildCall, RelayCall, RelayInput
from orch_rpc.errors import OrchError, from_call_error

if TYPE_CHECKING:
    from orch_cli.build.client import Progress
    from orch_cli.build.request import Build
    from orch_proto.control_pb2_grpc import ControlAsyncStub

TIMEOUT_S = 3600.0 * 4  # a build may take long; it never takes for ever
_OUTCOME_WAIT_S = 2.0


async def build_through_manager(stub: ControlAsyncStub, wished: Build, node: str, progress: Progress | None) -> str:
    """Builds on a node, by default the manager's own; see `client.build`.

    Raises:
        CliError: it cannot be built.
        OrchError: the node cannot be reached.
    """
    ours, theirs = socket.socketpair()
    doing = f"build the image {wished.image}" if wished.image else "build the image"

    def talk() -> str:
        with ours:
            return build(BuildSession(ours), wished, progress)

    talking = asyncio.create_task(asyncio.to_thread(talk))
    passing = asyncio.create_task(_pass(stub, theirs, node, doing))
    try:
        await asyncio.wait((talking, passing), return_when=asyncio.FIRST_COMPLETED)
        if passing.done() and passing.exception() is not None:
            try:
                await talking
            except CliError as error:
                if not isinstance(error.__cause__, SessionBroken):
                    raise  # the build's own failure says more than the relay's
            await passing
        # Hanging up before the node has ended the call would record the build as cancelled.
        await asyncio.wait((passing,), timeout=_OUTCOME_WAIT_S)
        return await talking
    finally:
        passing.cancel()
        with contextlib.suppress(asyncio.CancelledError, OrchError):
            await passing


async def _pass(stub: ControlAsyncStub, connection: socket.socket, node: str, doing: str) -> None:
    """Passes bytes between the conversation's end and the relay."""
    connection.setblocking(False)  # noqa: FBT003 -- the library's
    reader, writer = await asyncio.open_unix_connection(sock=connection)

    async def requests() -> AsyncIterator[SendToNodeRequest]:
        yield SendToNodeRequest(start=SendToNodeStart(node=node, call=RelayCall(image_build=ImageBuildCall())))
        while data := await reader.read(defaults.RELAY_CHUNK_BYTES):
            yield SendToNodeRequest(input=RelayInput(data=data))

    try:
        with calling(doing):
            async for output in stub.SendToNode(requests(), timeout=TIMEOUT_S):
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
