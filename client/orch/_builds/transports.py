"""Connects a build session to a builder: through the local node's socket, or through a manager's relay."""

import asyncio
import os
import socket
import sys
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from typing import Any, Final

from orch._builds.session import ClientSession, OnEvent
from orch._builds.source import BuildSource
from orch._builds.used_registries import used_bases, used_registries
from orch._connection.connection import Connection
from orch._connection.contexts import Context
from orch._connection.targets import find_target
from orch._node_stream import node_stream
from orch._teams import Teams
from orch_model.builds.session import PART_BYTES, SOCKET_NAME
from orch_model.builds.spec import BuildResult
from orch_proto.node_pb2 import ImageBuildCall, RelayCall
from orch_proto.objects_pb2 import Node
from orch_proto.specs_pb2 import NODE_ROLE_MANAGER
from orch_rpc.errors import Cancelled, OrchError, OutcomeUnknown, Unavailable

_OUTCOME_WAIT_S: Final = 2.0
#: The most entries that a request may have in `ImageBuildCall.bases`.
_BASES_MAX: Final = 256
#: A function that runs an encoded build request on a builder and returns the result.
type Transport = Callable[[dict[str, Any], BuildSource, OnEvent], Awaitable[BuildResult]]


class RelayLost(Unavailable):
    """The manager's relay to the builder broke during a build, for example because the leader changed."""


@contextmanager
def local_transport(host: str | Context) -> Iterator[Transport | None]:
    """Yields a `Transport` to this machine's builder, or None if `host` is remote or no builder is listening."""
    unused = _connect_builder(host)

    async def run(request: dict[str, Any], source: BuildSource, on_event: OnEvent) -> BuildResult:
        nonlocal unused
        builder, unused = unused or _connect_builder(host), None
        if builder is None:
            raise Unavailable("cannot build the image", "the builder has stopped", "check that orchd is running")
        with builder:
            return await run_on_socket(builder, request, source, on_event)

    with unused or nullcontext():
        yield run if unused else None


def _connect_builder(host: str | Context) -> socket.socket | None:
    manager_socket = find_target(host)
    if not isinstance(manager_socket, str) or sys.platform == "win32":
        return None
    builder = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    builder.settimeout(0)
    try:
        builder.connect(os.path.join(os.path.dirname(manager_socket), SOCKET_NAME))
    except OSError:
        builder.close()
        return None
    return builder


async def run_on_socket(
    builder: socket.socket, request: dict[str, Any], source: BuildSource, on_event: OnEvent
) -> BuildResult:
    """Runs a build request over a non-blocking socket that is connected to a builder, and returns the result.

    Closing the socket cancels the build.
    """
    loop = asyncio.get_running_loop()

    async def read() -> bytes:
        await asyncio.sleep(0)  # Let other tasks run: sock_recv never suspends while the builder keeps sending.
        try:
            return await loop.sock_recv(builder, PART_BYTES)
        except ConnectionError:
            return b""

    return await ClientSession(request, source, on_event).run(read, partial(loop.sock_sendall, builder))


async def run_through_manager(
    connection: Connection, node: str | Node, request: dict[str, Any], source: BuildSource, on_event: OnEvent
) -> BuildResult:
    """Runs a build request on a node through a manager's relay, and returns the result.

    `node` is either the name or ID that the user has given, an empty string for the manager's own node, or a `Node`
    that the client has chosen automatically. A worker that was chosen automatically is not trusted: it may not assign
    image names, and it gets the logins only for the registries that the request uses.
    """
    pushes = request.get("push", ())
    name = next(iter(request["names"] or pushes), "")
    bases = await asyncio.to_thread(used_bases, request)
    registries = used_registries(request, bases)
    call = ImageBuildCall(name=name, registries=registries, pushes=pushes, caches=request.get("cache_to", ()))
    call.bases.extend(bases[:_BASES_MAX])
    logins = registries if source.has_credentials and await _may_be_untrusted(connection, node) else None
    if isinstance(node, Node):
        call.is_automatic = True
        node = node.id
    async with node_stream(connection, RelayCall(image_build=call), f"build the image {name}".rstrip(), node) as stream:
        has_begun = has_ended = False

        async def read() -> bytes:
            nonlocal has_begun, has_ended
            while not has_ended:
                try:
                    output = await stream.receive()
                except (OutcomeUnknown, Unavailable) as error:
                    if has_begun:
                        raise RelayLost(error.what, error.why, "build again; finished steps are cached") from error
                    raise
                has_begun = True
                has_ended = output.HasField("result")
                if output.data:
                    return output.data
            return b""

        async def write(data: bytes) -> None:
            await stream.accepted()
            with suppress(Cancelled):  # The call has ended, and `read` raises the reason.
                await stream.write(data)

        async def await_outcome() -> None:
            """Waits briefly for the node to end the call, and discards any remaining output.

            If the client disconnected first, the build would be recorded as cancelled.
            """
            with suppress(OrchError, TimeoutError):
                async with asyncio.timeout(_OUTCOME_WAIT_S):
                    while await read():
                        pass

        try:
            result = await ClientSession(request, source, on_event, logins).run(read, write)
        except OrchError:
            await await_outcome()
            raise
        await await_outcome()
        return result


async def _may_be_untrusted(connection: Connection, node: str | Node) -> bool:
    """Returns whether the build may run on a worker that the user has not named, and is therefore not trusted."""
    if isinstance(node, str) and node:
        return False
    if isinstance(node, Node) and node.role != NODE_ROLE_MANAGER:
        return True
    # If the team has placement constraints, the manager may move the build to any node that meets them, without telling
    # the client which node.
    team = await connection.team()
    return bool(team and (await Teams(connection).get(team)).team.constraints)
