"""Serves streaming calls such as logs, image transfers and builds. The agent opens a relay stream for each.

Calls that target a container are served by `orch_agent.containers`.
"""

import asyncio
from contextlib import AbstractContextManager, nullcontext

import grpc

from orch_agent.backups.service import BackupCalls
from orch_agent.client_stream import FLUSH_TIMEOUT_S, ClientStream, Stream
from orch_agent.containers.service import KINDS, ContainerCalls
from orch_agent.errors import RelayFailed
from orch_agent.faults import FaultBoundary
from orch_agent.helpers.owners import Owner
from orch_agent.helpers.process import call_helper
from orch_agent.image_jobs.build_server import BuildServer
from orch_agent.image_jobs.messages import LOOKUP_HELPER, CheckLogin
from orch_agent.session.calls import call_error
from orch_agent.session.image_streams import ImageStreams
from orch_agent.session.log_streams import LogStreams
from orch_agent.volumes.snapshot_calls import SnapshotCalls
from orch_agent.volumes.transfers import VolumeTransfers
from orch_images.registry.credentials import to_login
from orch_model.access.image_scope import ImageScope
from orch_proto import defaults, dispatcher_pb2_grpc
from orch_proto import dispatcher_pb2 as dispatcher
from orch_proto import node_pb2 as calls
from orch_support import loggers
from orch_support.cancellation import CancellationGuard
from orch_support.fair_share import FairPermits
from orch_support.helper_protocol import Done
from orch_support.waiting import run_unless

log = loggers.get("relay")
FIRST_CALL_WAIT_S = 10.0
#: What gRPC raises for a stream that has ended, depending on the operation and on when it ended.
_STREAM_LOST = (grpc.aio.AioRpcError, grpc.aio.InternalError, asyncio.InvalidStateError)
#: The calls that change nothing and read no input, and so would not notice that their client has gone. They are
#: cancelled then, so that they give up their permits and their helpers.
_WITHOUT_INPUT = frozenset(
    {"logs", "processes", "path_stat", "changes", "copy_out", "export", "image_save", "registry_check"}
)
#: The calls that stop reading input and can then go on for long, because of a slow registry or a large container. They
#: are cancelled when the session says that their client has gone.
_STOP_READING = frozenset({"image_pull", "image_push", "image_commit"})


class RelayServer:
    """Opens a relay stream to the manager for each streaming call, and dispatches the call to its handler."""

    def __init__(
        self,
        *,
        node_id: str,
        logs: LogStreams,
        images: ImageStreams,
        builds: BuildServer,
        volumes: VolumeTransfers,
        snapshots: SnapshotCalls,
        backups: BackupCalls,
        containers: ContainerCalls,
    ) -> None:
        self._node_id = node_id
        self._logs = logs
        self._images = images
        self._builds = builds
        self._volumes = volumes
        self._snapshots = snapshots
        self._backups = backups
        self._containers = containers
        self._image_permits = FairPermits(defaults.IMAGE_JOBS)
        #: An event for each open relay, by its ID.
        self._abandoned: dict[str, asyncio.Event] = {}

    async def serve(self, relay_id: str, channel: grpc.aio.Channel) -> None:
        """Opens the relay stream that the manager has asked for, and serves the call that arrives on it.

        Errors are sent to the client. None is raised, because that would end the agent's session and all other calls.
        """
        self._abandoned[relay_id] = asyncio.Event()
        try:
            with FaultBoundary("relay"):
                await self._serve(relay_id, channel)
        finally:
            del self._abandoned[relay_id]

    def abandon(self, relay_id: str) -> None:
        """Notes that the client of a relay has gone, which its stream cannot say while unread input blocks it."""
        if relay_id in self._abandoned:
            self._abandoned[relay_id].set()

    async def _serve(self, relay_id: str, channel: grpc.aio.Channel) -> None:
        stream = dispatcher_pb2_grpc.RelayStub(channel).Open(None)
        try:
            hello = dispatcher.RelayHello(relay_id=relay_id, node_id=self._node_id)
            await stream.write(dispatcher.RelayUp(hello=hello))
            async with asyncio.timeout(FIRST_CALL_WAIT_S):
                first = await stream.read()
            if not isinstance(first, dispatcher.RelayDown) or first.WhichOneof("message") != "call":
                return
            await self.respond(first.call, stream, self._abandoned[relay_id])
            await stream.done_writing()
            # Cancelling the call would discard output that is still in flight.
            async with asyncio.timeout(FLUSH_TIMEOUT_S):
                while isinstance(await stream.read(), dispatcher.RelayDown):
                    pass
        except (*_STREAM_LOST, TimeoutError) as error:
            log.debug("relay.ended", relay=relay_id, why=str(error))
        finally:
            stream.cancel()

    async def respond(self, call: calls.RelayCall, stream: Stream, abandoned: asyncio.Event | None = None) -> None:
        """Serves a call on an open stream. Errors other than the loss of the stream are sent to the client.

        `abandoned` is set when the client has gone.
        """
        client = ClientStream(stream, abandoned)
        kind = call.WhichOneof("call")
        if kind in _WITHOUT_INPUT:
            await client.run_while_connected(self._respond(call, client))
        elif kind in _STOP_READING:
            await run_unless(self._respond(call, client), client.until_abandoned())
        else:
            await self._respond(call, client)

    async def _respond(self, call: calls.RelayCall, client: ClientStream) -> None:
        try:
            with CancellationGuard(), self._image_permit(call):
                await self._serve_call(call, client)
        except _STREAM_LOST:
            raise
        except Exception as error:
            failure = call_error(error)
            if failure.code == "INTERNAL":
                log.exception("relay.failed", error, call=str(call.WhichOneof("call")))  # noqa: PLE1205, TRY401 -- not a standard logger
            await client.send(calls.RelayOutput(error=failure))

    def _image_permit(self, call: calls.RelayCall) -> AbstractContextManager[None]:
        """Returns a context manager that limits a client's concurrent image calls, because each job needs a process.

        It raises `RelayFailed` if the limit is reached. Administrators and other kinds of calls are not limited.
        """
        kind = call.WhichOneof("call") or ""
        if not call.client or not kind.startswith("image_"):
            return nullcontext()
        reason = "this node has too many open image transfers and builds; close some and try again"
        return self._image_permits.acquire(call.client, RelayFailed("RESOURCE_EXHAUSTED", reason))

    async def _serve_call(self, call: calls.RelayCall, client: ClientStream) -> None:
        scope = ImageScope(call.team, tuple(call.reserved_images))
        match call.WhichOneof("call"):
            case "logs":
                await self._logs.serve(call.logs, client, call.client)
            case "image_load" | "image_import" | "image_commit" | "image_pull" | "image_push":
                await self._images.run_job(call, client, scope)
            case "image_save":
                await self._images.save(call.image_save, client, Owner.of_client(call.client))
            case "image_fetch":
                await self._images.fetch(call.image_fetch, client)
            case "image_prune":
                await self._images.prune(call.image_prune, client)
            case "registry_check":
                await _check_login(call.client, call.registry_check.login)
                await client.send(calls.RelayOutput(result=calls.RelayResult()))
            case "image_build":
                await self._builds.serve(call.image_build, client, scope, call.client)
            case "volume_read" | "volume_write":
                await self._volumes.serve(call, client)
            case "snapshot":
                await self._snapshots.serve(call.snapshot, client)
            case "backup":
                await self._backups.serve(call.backup, client)
            case kind if kind in KINDS:
                await self._containers.serve(call, client)
            case kind:
                raise RelayFailed("UNIMPLEMENTED", f"this node does not support the call {kind}; upgrade it")


async def _check_login(client: str, login: calls.RegistryLogin) -> None:
    credentials = to_login(login)
    if credentials is None:
        raise RelayFailed("INVALID_ARGUMENT", "cannot check credentials without a registry; specify one")
    request = CheckLogin(credentials)
    await call_helper(LOOKUP_HELPER, request, Done, name="the check of the login", owner=Owner.of_client(client))
