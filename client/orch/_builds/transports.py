"""Connects a build session to a builder: through the local node's socket, or through a manager's relay."""

from __future__ import annotations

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
#: The request limit of `ImageBuildCall.bases`.
_BASES_MAX: Final = 256
#: Runs an encoded request on a builder.
Transport = Callable[[dict[str, Any], BuildSource, OnEvent], Awaitable[BuildResult]]


class RelayLost(Unavailable):
    """The relay of a running build has broken, as it does when the leader changes."""


@contextmanager
def local_transport(host: str | Context) -> Iterator[Transport | None]:
    """Yields the transport to this machine's builder, or None if `host` is remote or no builder listens."""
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
    """Runs a request over a non-blocking socket. Closing the socket ends the build."""
    loop = asyncio.get_running_loop()

    async def read() -> bytes:
        await asyncio.sleep(0)  # sock_recv does not yield while the builder keeps sending
        try:
            return await loop.sock_recv(builder, PART_BYTES)
        except ConnectionError:
            return b""

    return await ClientSession(request, source, on_event).run(read, partial(loop.sock_sendall, builder))


async def run_through_manager(
    connection: Connection, node: str | Node, request: dict[str, Any], source: BuildSource, on_event: OnEvent
) -> BuildResult:
    """Runs a request on a node, by default the manager's.

    `node` is the name or ID that the user has given, or else a node that the client has chosen. Such a worker is not
    trusted: it may assign no names, and gets only the logins for the registries that the request names.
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
            with suppress(Cancelled):  # the call has ended, and `read` says why
                await stream.write(data)

        async def await_outcome() -> None:
            """Hanging up before the node has ended the call would record the build as cancelled."""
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
    """Returns whether a run may go to a worker that the user has not named."""
    if isinstance(node, str) and node:
        return False
    if isinstance(node, Node) and node.role != NODE_ROLE_MANAGER:
        return True
    # The manager moves a build to a node that meets the team's constraints, and does not say to which.
    team = await connection.team()
    return bool(team and (await Teams(connection).get(team)).team.constraints)
