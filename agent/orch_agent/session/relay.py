"""Serves streaming calls such as logs, image transfers and builds. The agent opens a relay stream for each.

Calls that target a container are served by `orch_agent.containers`.
"""

from __future__ import annotations

import asyncio
from contextlib import AbstractContextManager, nullcontext

import grpc

from orch_agent.backups.service import BackupCalls
from orch_agent.client_stream import FLUSH_TIMEOUT_S, ClientStream, Stream
from orch_agent.client_threads import run_for_client
from orch_agent.containers.service import KINDS, ContainerCalls
from orch_agent.errors import RelayFailed
from orch_agent.image_jobs.build_server import BuildServer
from orch_agent.session.calls import call_error
from orch_agent.session.image_streams import ImageStreams
from orch_agent.session.log_streams import LogStreams
from orch_agent.volumes.snapshot_calls import SnapshotCalls
from orch_agent.volumes.transfers import VolumeTransfers
from orch_images.registry.credentials import to_login
from orch_images.registry.errors import RegistryDenied
from orch_images.registry.pull import check_login
from orch_model.access.image_scope import ImageScope
from orch_proto import defaults, dispatcher_pb2_grpc
from orch_proto import dispatcher_pb2 as dispatcher
from orch_proto import node_pb2 as calls
from orch_support import loggers
from orch_support.cancellation import CancellationGuard
from orch_support.fair_share import FairPermits

log = loggers.get("relay")
FIRST_CALL_WAIT_S = 10.0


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

    async def serve(self, relay_id: str, channel: grpc.aio.Channel) -> None:
        """Opens the relay stream that the manager has asked for, and serves the call that arrives on it.

        Errors are sent to the client.
        """
        stream = dispatcher_pb2_grpc.RelayStub(channel).Open(None)
        try:
            hello = dispatcher.RelayHello(relay_id=relay_id, node_id=self._node_id)
            await stream.write(dispatcher.RelayUp(hello=hello))
            async with asyncio.timeout(FIRST_CALL_WAIT_S):
                first = await stream.read()
            if not isinstance(first, dispatcher.RelayDown) or first.WhichOneof("message") != "call":
                return
            await self.respond(first.call, stream)
            await stream.done_writing()
            # Cancelling the call would discard output that is still in flight.
            async with asyncio.timeout(FLUSH_TIMEOUT_S):
                while isinstance(await stream.read(), dispatcher.RelayDown):
                    pass
        except (grpc.aio.AioRpcError, TimeoutError, asyncio.InvalidStateError) as error:
            log.debug("relay.ended", relay=relay_id, why=str(error))
        finally:
            stream.cancel()

    async def respond(self, call: calls.RelayCall, stream: Stream) -> None:
        """Serves a call on an open stream. Errors other than the loss of the stream are sent to the client."""
        client = ClientStream(stream)
        try:
            with CancellationGuard(), self._image_permit(call):
                await self._serve_call(call, client)
        except (grpc.aio.AioRpcError, asyncio.InvalidStateError):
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
                await self._images.save(call.image_save, client)
            case "image_fetch":
                await self._images.fetch(call.image_fetch, client)
            case "image_prune":
                await self._images.prune(call.image_prune, client)
            case "registry_check":
                await _check_login(call.client, call.registry_check.login)
                await client.send(calls.RelayOutput(result=calls.RelayResult()))
            case "image_build":
                await self._builds.serve(call.image_build, client, scope, for_admin=not call.client)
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
    try:
        await run_for_client(client, lambda: check_login(credentials))
    except RegistryDenied as error:
        raise RelayFailed("UNAUTHENTICATED", str(error)) from error
