"""Accepts image build requests, from a local Unix socket and relayed through a manager.

The socket is next to the manager's and has the same owner and mode, so the same users can access both. A local client
talks directly to the build process.
"""

from __future__ import annotations

import asyncio
import contextlib
import struct
from collections.abc import Callable, Collection
from pathlib import Path
from socket import SO_PEERCRED, SOL_SOCKET, socket

from msgspec.structs import replace

from orch_agent.client_stream import ClientStream
from orch_agent.image_jobs.messages import BuildSettings
from orch_agent.image_jobs.pool import ImageWorkers
from orch_model.access import privileges
from orch_model.access.image_scope import ImageScope
from orch_model.builds.session import FailureFinder
from orch_proto import defaults
from orch_proto import node_pb2 as calls
from orch_rpc import servers
from orch_support import loggers

log = loggers.get("build")
_PEER = struct.Struct("3i")


class BuildServer:
    """Accepts image build requests from local and remote clients, and runs each in an image worker process.

    Args:
        workers: the pool that runs the builds.
        node_name: this node's name.
        images: the image store's directory.
        runtime_socket: the socket of the runtime that runs build steps.
        network_socket: the control socket of the network process.
        host_gateway: the address at which steps reach this node.
        path: the path to listen on.
        callback_socket: the socket of `BuildCallbacks`.
        denied: the privileges that the node refuses.
        overlay_port: returns the overlay's current UDP port, or 0 for the default.
        quota_group: returns the quota group for the steps of a team.
    """

    def __init__(
        self,
        workers: ImageWorkers,
        *,
        node_name: str,
        images: Path,
        runtime_socket: Path,
        network_socket: Path,
        host_gateway: str,
        path: Path,
        callback_socket: Path,
        denied: Collection[str],
        overlay_port: Callable[[], int],
        quota_group: Callable[[str], str],
    ) -> None:
        self._workers = workers
        self._denied = denied
        self._quota_group = quota_group
        self._overlay_port = overlay_port
        self._static_settings = BuildSettings(
            images=str(images),
            runtime_socket=str(runtime_socket),
            network_socket=str(network_socket),
            callback_socket=str(callback_socket),
            host_gateway=host_gateway,
            node_name=node_name,
        )
        self._socket = path

    def _build_settings(self, *, for_admin: bool) -> BuildSettings:
        def allows(privilege: str) -> bool:
            return for_admin and not privileges.first_denied(self._denied, [privilege])

        return replace(
            self._static_settings,
            overlay_port=self._overlay_port() or defaults.DATA_PATH_PORT,
            allows_privileged=allows(privileges.PRIVILEGED),
            allows_host_network=allows(privileges.HOST_NETWORK),
        )

    async def run(self) -> None:
        """Listens on the local build socket until cancelled, and passes each connection to a new build process."""
        with servers.unix_listener(self._socket, group=servers.SOCKET_GROUP) as listener:
            try:
                while True:
                    connection, _ = await asyncio.get_running_loop().sock_accept(listener)
                    with connection:
                        await self._pass_to_worker(connection)
            finally:
                self._socket.unlink(missing_ok=True)

    async def _pass_to_worker(self, connection: socket) -> None:
        _, uid, _ = _PEER.unpack(connection.getsockopt(SOL_SOCKET, SO_PEERCRED, _PEER.size))
        log.info("build.requested", uid=uid)
        connection.setblocking(True)  # noqa: FBT003 -- positional-only parameter
        try:
            await self._workers.start_worker(
                connection, replace(self._build_settings(for_admin=True), local_uid=str(uid))
            )
        except OSError as error:
            log.warning("build.refused", reason=str(error))  # the client sees its connection close

    async def serve(
        self, call: calls.ImageBuildCall, client: ClientStream, scope: ImageScope, *, for_admin: bool
    ) -> None:
        """Serves a relayed build: starts a build process, and forwards data between it and the client.

        `scope` limits the build to the caller's team. Only a build with `for_admin` may use privileged steps or the
        host network.
        """
        settings = self._build_settings(for_admin=for_admin)
        settings = replace(settings, scope=scope, quota_group=self._quota_group(scope.team))
        if for_admin or scope.team:
            settings = replace(settings, pushes=(*call.pushes, *call.caches))
        async with self._workers.worker(settings) as worker:

            async def forward_input() -> None:
                while (frame := await client.next_input()) is not None:
                    if frame.WhichOneof("input") not in ("data", "end_of_data"):
                        break
                    worker.writer.write(frame.data)
                    await worker.writer.drain()
                worker.writer.write_eof()  # the client disconnected, so cancel the build

            forwarder = asyncio.create_task(forward_input(), name="build-input")
            try:
                await client.send(calls.RelayOutput(ready=True))
                finder = FailureFinder()
                with contextlib.suppress(ConnectionError):  # the build process exited before it read all input
                    while data := await worker.reader.read(defaults.RELAY_CHUNK_BYTES):
                        finder.feed(data)
                        await client.send(calls.RelayOutput(data=data))
                outcome = calls.RelayOutput(result=calls.RelayResult())
                if finder.failure:  # the manager takes the audit record's outcome from this message
                    outcome.error.code = finder.failure["code"]
                    outcome.error.message = finder.failure["message"]
                await client.send(outcome)
                await client.finish(forwarder)
            finally:
                forwarder.cancel()
                await asyncio.gather(forwarder, return_exceptions=True)
