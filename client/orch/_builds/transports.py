"""Connects a build session to a builder: through the local node's socket, or through a manager's relay."""

from __future__ import annotations

import asyncio
import os
import socket
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from orch._builds import session
from orch._connection.connection import Connection
from orch._connection.contexts import Context
from orch._connection.targets import find_target
from orch._node_stream import node_stream
from orch_model.builds.events import BuildEvent
from orch_model.builds.session import SOCKET_NAME, BuildSession, SessionBroken
from orch_model.builds.spec import Build, BuildResult
from orch_proto import defaults
from orch_proto.node_pb2 import ImageBuildCall, RelayCall
from orch_rpc.errors import OrchError

_OUTCOME_WAIT_S: Final = 2.0


async def build_locally(
    build: Build, host: str | Context = "", *, on_event: Callable[[BuildEvent], object] | None = None
) -> BuildResult | None:
    """Builds an image on this machine. Unlike `Images.build`, it needs no manager, so it also works on a worker.

    Args:
        build: what to build.
        host: as in `connect`. The builder's socket is next to the manager's.
        on_event: receives the progress.

    Returns:
        The result, or None if `host` is remote or no builder listens.

    Raises:
        OrchError: as in `Images.build`.
    """
    manager_socket = find_target(host)
    if not isinstance(manager_socket, str) or sys.platform == "win32":
        return None
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as builder:
        builder.settimeout(0)
        try:
            builder.connect(os.path.join(os.path.dirname(manager_socket), SOCKET_NAME))
        except OSError:
            return None
        builder.settimeout(None)
        return await _run_session(builder, build, on_event, lambda _registries: None)


async def build_through_manager(
    connection: Connection, build: Build, node: str, on_event: Callable[[BuildEvent], object] | None
) -> BuildResult:
    """Builds an image on a node, by default the manager's."""
    ours, theirs = socket.socketpair()
    call = ImageBuildCall(name=build.image or next(iter(build.tags), ""))
    reader, writer = await asyncio.open_connection(sock=theirs)

    async def relay() -> None:
        # The session completes `call` before it sends its first byte.
        if not (first := await reader.read(defaults.RELAY_CHUNK_BYTES)):
            return
        action = f"build the image {build.image}".rstrip()
        async with node_stream(connection, RelayCall(image_build=call), action, node) as stream:

            async def send(data: bytes) -> None:
                await stream.accepted()
                with suppress(ConnectionError):  # the session has ended, and reports why
                    while data:
                        await stream.write(data)
                        data = await reader.read(defaults.RELAY_CHUNK_BYTES)

            stream.feed(send(first))
            with suppress(ConnectionError):
                async for output in stream:
                    writer.write(output.data)
                    await writer.drain()

    relaying = asyncio.create_task(relay())
    relaying.add_done_callback(lambda _: writer.close())
    try:
        with ours:
            result = await _run_session(ours, build, on_event, call.registries.extend)
    except OrchError as error:
        await asyncio.wait([relaying], timeout=_OUTCOME_WAIT_S)
        if isinstance(error.__cause__, SessionBroken) and relaying.done():
            relaying.result()  # the relay's error says why the session broke
        raise
    else:
        # Hanging up before the node has ended the call would record the build as cancelled.
        await asyncio.wait([relaying], timeout=_OUTCOME_WAIT_S)
        return result
    finally:
        relaying.cancel()
        await asyncio.gather(relaying, return_exceptions=True)


async def _run_session(
    builder: socket.socket,
    build: Build,
    on_event: Callable[[BuildEvent], object] | None,
    on_registries: Callable[[list[str]], object],
) -> BuildResult:
    """Runs the session in a thread, because it reads files. Cancelling ends the thread, and with it the build."""
    loop = asyncio.get_running_loop()
    stop = threading.Event()

    async def deliver(event: BuildEvent) -> None:
        if on_event and not stop.is_set():
            on_event(event)

    def forward(event: BuildEvent) -> None:
        asyncio.run_coroutine_threadsafe(deliver(event), loop).result()

    arguments = BuildSession(builder), build, forward if on_event else None, on_registries, stop
    running = loop.run_in_executor(None, session.build, *arguments)
    try:
        return await asyncio.shield(running)
    finally:
        stop.set()
        with suppress(OSError):
            builder.shutdown(socket.SHUT_RDWR)
        await asyncio.gather(running, return_exceptions=True)
