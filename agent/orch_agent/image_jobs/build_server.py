"""Accepts image build requests, from a local Unix socket and relayed through a manager.

The socket is next to the manager's and has the same owner and mode, so the same users can access both. A local client
talks directly to the build process.
"""

import asyncio
import contextlib
import struct
from collections.abc import Callable, Collection
from pathlib import Path
from socket import MSG_DONTWAIT, SO_PEERCRED, SOL_SOCKET, socket, socketpair

from msgspec.structs import replace

from orch_agent.client_stream import ClientStream
from orch_agent.errors import RelayFailed
from orch_agent.helpers.owners import Owner
from orch_agent.helpers.process import start_helper
from orch_agent.image_jobs.messages import IMAGE_HELPER, BuildSettings
from orch_model.access import privileges
from orch_model.access.image_scope import ImageScope
from orch_model.builds import session as protocol
from orch_model.builds.session import FailureFinder
from orch_model.system_accounts import SOCKET_GROUP
from orch_proto import defaults
from orch_proto import node_pb2 as calls
from orch_rpc import servers
from orch_support import loggers
from orch_support.cancellation import TaskGroup

log = loggers.get("build")
_PEER = struct.Struct("3i")
#: The deadline of a whole build. A step may be silent for hours, so silence does not show that a build is stuck.
_BUILD_TIMEOUT_S = 24 * 3600.0


class BuildServer:
    """Accepts image build requests from local and remote clients, and runs each in a helper process.

    Args:
        daemon_dirs: the daemon's state and run directories, which builds must not see.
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
        *,
        daemon_dirs: Collection[Path],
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
            daemon_dirs=tuple(map(str, daemon_dirs)),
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
        with servers.unix_listener(self._socket, group=SOCKET_GROUP) as listener:
            try:
                async with TaskGroup() as group:
                    while True:
                        connection, _ = await asyncio.get_running_loop().sock_accept(listener)
                        group.create_task(self._serve_local(connection), name="local-build")
            finally:
                self._socket.unlink(missing_ok=True)

    async def _serve_local(self, connection: socket) -> None:
        with connection:
            try:
                _, uid, _ = _PEER.unpack(connection.getsockopt(SOL_SOCKET, SO_PEERCRED, _PEER.size))
                log.info("build.requested", uid=uid)
                settings = replace(self._build_settings(for_admin=True), local_uid=str(uid))
                await _build(settings, connection, Owner.of_client(""))
            except OSError as error:
                log.warning("build.refused", reason=str(error))  # the client sees its connection close

    async def serve(self, call: calls.ImageBuildCall, client: ClientStream, scope: ImageScope, share: str) -> None:
        """Serves a relayed build: starts a build process, and forwards data between it and the client.

        `scope` limits the build to the caller's team. `share` is the caller's `Caller.share`, which is empty for an
        administrator. Only an administrator's build may use privileged steps or the host network.
        """
        for_admin = not share
        settings = self._build_settings(for_admin=for_admin)
        settings = replace(settings, scope=scope, quota_group=self._quota_group(scope.team))
        if for_admin or scope.team:
            settings = replace(settings, pushes=(*call.pushes, *call.caches))
        ours, theirs = socketpair()
        reader, writer = await asyncio.open_unix_connection(sock=ours, limit=defaults.RELAY_CHUNK_BYTES)

        async def build() -> dict[str, str] | None:
            with theirs:
                return await _build(settings, theirs, Owner.of_client(share))

        async def forward_input() -> None:
            while (frame := await client.next_input()) is not None:
                if frame.WhichOneof("input") not in ("data", "end_of_data"):
                    break
                writer.write(frame.data)
                await writer.drain()
            writer.write_eof()  # the client disconnected, so cancel the build

        building = asyncio.create_task(build(), name="build")
        forwarder = asyncio.create_task(forward_input(), name="build-input")
        try:
            await client.send(calls.RelayOutput(ready=True))
            finder = FailureFinder()
            with contextlib.suppress(ConnectionError):  # the build process exited before it read all input
                while data := await reader.read(defaults.RELAY_CHUNK_BYTES):
                    finder.feed(data)
                    await client.send(calls.RelayOutput(data=data))
            failure = await building or finder.failure
            outcome = calls.RelayOutput(result=calls.RelayResult())
            if failure:  # the manager takes the audit record's outcome from this message
                outcome.error.code = failure["code"]
                outcome.error.message = failure["message"]
            await client.send(outcome)
            await client.finish(forwarder)
        finally:
            writer.transport.abort()
            forwarder.cancel()
            building.cancel()
            await asyncio.gather(forwarder, building, return_exceptions=True)
            theirs.close()


async def _build(settings: BuildSettings, connection: socket, owner: Owner) -> dict[str, str] | None:
    """Runs a build for the client at `connection`, to which the helper reports its own result or failure.

    If the helper exceeds a limit or dies, this function tells the client, and returns the failure that it has sent.
    """
    request = replace(settings, connection=connection.fileno())
    try:
        async with start_helper(
            IMAGE_HELPER,
            request,
            name="the build",
            owner=owner,
            timeout_s=_BUILD_TIMEOUT_S,
            descriptors=[request.connection],
        ) as helper:
            await helper.wait_until_done()
    except RelayFailed as error:
        failure = {"code": error.code, "message": str(error)}
        with contextlib.suppress(OSError):
            connection.send(protocol.frame(protocol.FAILURE, protocol.encode_json(failure)), MSG_DONTWAIT)
        return failure
    return None
