"""Serves streaming calls such as logs, image transfers and builds. The agent opens a relay stream for each.

Calls that target a container are served by `orch_agent.containers`.
"""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from pathlib import Path
from typing import IO

import grpc

from orch_agent.client_stream import FLUSH_TIMEOUT_S, ClientStream, Stream
from orch_agent.client_threads import run_for_client
from orch_agent.containers.file_calls import FileCalls
from orch_agent.containers.service import KINDS, ContainerCalls
from orch_agent.errors import RelayFailed
from orch_agent.image_jobs import messages as jobs
from orch_agent.image_jobs.build_server import BuildServer
from orch_agent.image_jobs.gc import ImageGarbageCollector
from orch_agent.image_jobs.peers import ImagePeers
from orch_agent.image_jobs.pool import ImageWorkers, append_to_archive, archive_pipe
from orch_agent.observability.log_order import merge_by_time
from orch_agent.runtime import EventSink
from orch_agent.session.calls import call_error, image_summary, unix_ms
from orch_agent.task import log_reader as container_logs
from orch_agent.task.controller import TaskController
from orch_agent.task.preparation import TaskPreparer
from orch_agent.volumes.transfers import VolumeTransfers
from orch_images.model import ImageInfo
from orch_images.registry.credentials import to_login
from orch_images.registry.errors import RegistryDenied
from orch_images.registry.pull import check_login
from orch_images.store import ImageStore
from orch_model.access.image_scope import ImageScope, repository_of
from orch_model.access.paths import is_task_id
from orch_model.prune_filters import is_selected
from orch_model.templates.placeholders import NodeFacts, container_key
from orch_proto import defaults, dispatcher_pb2_grpc
from orch_proto import dispatcher_pb2 as dispatcher
from orch_proto import node_pb2 as calls
from orch_rpc.batching import log_batches
from orch_support import loggers
from orch_support.cancellation import CancellationGuard, TaskGroup
from orch_support.fair_share import FairSlots

log = loggers.get("relay")
FIRST_CALL_WAIT_S = 10.0
LOG_QUEUE_CHUNKS = 16
#: The interval between progress reports while pruning images.
PRUNE_PROGRESS_S = 2.0


class RelayServer:
    """Serves relay streams.

    Args:
        node: returns this node.
        images: the node's image store.
        preparer: provides log paths.
        controllers: the node's task controllers by task ID.
        scratch: the directory for uploads.
        runtime_socket: the supervisor's socket.
        workers: the pool of image worker processes.
        builds: serves builds.
        peers: fetches images from other nodes.
        collection: removes unused images.
        volumes: reads and writes whole volumes.
        files: serves the calls about a container's files.
    """

    def __init__(
        self,
        *,
        node: Callable[[], NodeFacts],
        images: ImageStore,
        preparer: TaskPreparer,
        controllers: Mapping[str, TaskController],
        scratch: Path,
        runtime_socket: Path,
        workers: ImageWorkers,
        builds: BuildServer,
        peers: ImagePeers,
        collection: ImageGarbageCollector,
        volumes: VolumeTransfers,
        files: FileCalls,
        record_event: EventSink,
    ) -> None:
        self._volumes = volumes
        self._node = node
        self._images = images
        self._preparer = preparer
        self._controllers = controllers
        self._scratch = scratch
        self._workers = workers
        self._builds = builds
        self._peers = peers
        self._collection = collection
        self._containers = ContainerCalls(runtime_socket, controllers, files, record_event)
        self._files = files
        self._image_slots = FairSlots(defaults.IMAGE_JOBS)

    async def serve(self, relay_id: str, channel: grpc.aio.Channel) -> None:
        """Opens a relay stream and serves the call on it. Errors are sent to the client."""
        stream = dispatcher_pb2_grpc.RelayStub(channel).Open(None)
        try:
            hello = dispatcher.RelayHello(relay_id=relay_id, node_id=self._node().id)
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
            with CancellationGuard(), self._image_slot(call):
                await self._serve_call(call, client)
        except (grpc.aio.AioRpcError, asyncio.InvalidStateError):
            raise
        except Exception as error:
            failure = call_error(error)
            if failure.code == "INTERNAL":
                log.exception("relay.failed", error, call=str(call.WhichOneof("call")))  # noqa: PLE1205, TRY401 -- not a standard logger
            await client.send(calls.RelayOutput(error=failure))

    def _image_slot(self, call: calls.RelayCall) -> AbstractContextManager[None]:
        """Limits the image jobs of users other than administrators, because each job has a process."""
        if not (call.client and (call.WhichOneof("call") or "").startswith("image_")):
            return nullcontext()
        reason = "this node has too many open image transfers and builds; close some and try again"
        return self._image_slots.hold(call.client, RelayFailed("RESOURCE_EXHAUSTED", reason))

    async def _serve_call(self, call: calls.RelayCall, client: ClientStream) -> None:
        reserved = map(repository_of, call.reserved_images)  # A leader of 0.1.0 also reserves single tags.
        scope = ImageScope(call.team, tuple(reserved))
        match call.WhichOneof("call"):
            case "logs":
                await self._serve_logs(call.logs, client)
            case "image_load" | "image_import" | "image_commit" | "image_pull" | "image_push":
                await self._serve_image_job(call, client, scope)
            case "image_save":
                await self._serve_image_save(call.image_save, client)
            case "image_fetch":
                await self._serve_fetch(call.image_fetch, client)
            case "image_prune":
                await self._serve_prune(call.image_prune, client)
            case "registry_check":
                await _check_login(call.client, call.registry_check.login)
                await client.send(calls.RelayOutput(result=calls.RelayResult()))
            case "image_build":
                await self._builds.serve(client, scope, for_admin=not call.client)
            case "volume_read" | "volume_write":
                await self._volumes.serve(call, client)
            case kind if kind in KINDS:
                await self._containers.serve(call, client)
            case kind:
                raise RelayFailed("UNIMPLEMENTED", f"this node does not support the call {kind}; upgrade it")

    # ---- logs --------------------------------------------------------------------------------------

    async def _serve_logs(self, call: calls.LogsCall, client: ClientStream) -> None:
        if not all(map(is_task_id, call.task_ids)):
            raise RelayFailed("INVALID_ARGUMENT", "cannot read logs: a task ID is not valid; list tasks with orch ps")
        listening = asyncio.create_task(_until_cancelled(client), name="logs-caller")
        forwarding = asyncio.create_task(self._forward_logs(call, client), name="logs-lines")
        try:
            # A client may disconnect while it is following a task that writes nothing.
            await asyncio.wait({listening, forwarding}, return_when=asyncio.FIRST_COMPLETED)
            if forwarding.done():
                forwarding.result()
                await client.send(calls.RelayOutput(result=calls.RelayResult()))
                await client.finish(listening)
        finally:
            listening.cancel()
            forwarding.cancel()
            await asyncio.gather(listening, forwarding, return_exceptions=True)

    async def _forward_logs(self, call: calls.LogsCall, client: ClientStream) -> None:
        if not call.options.follow:
            async for lines in merge_by_time([self._task_lines(task_id, call.options) for task_id in call.task_ids]):
                for batch in log_batches(lines):
                    await client.send(calls.RelayOutput(log_lines=batch))
            return
        queue: asyncio.Queue[calls.LogLines | None] = asyncio.Queue(LOG_QUEUE_CHUNKS)
        async with TaskGroup() as group:
            for task_id in call.task_ids:
                group.create_task(self._read_log(task_id, call.options, queue))
            ended = 0
            while ended < len(call.task_ids):
                chunk = await queue.get()
                if chunk is None:
                    ended += 1
                else:
                    await client.send(calls.RelayOutput(log_lines=chunk))

    async def _read_log(
        self, task_id: str, options: calls.LogsOptions, queue: asyncio.Queue[calls.LogLines | None]
    ) -> None:
        async for lines in self._task_lines(task_id, options):
            for batch in log_batches(lines):
                await queue.put(batch)
        await queue.put(None)

    async def _task_lines(self, task_id: str, options: calls.LogsOptions) -> AsyncIterator[list[calls.LogLine]]:
        """Yields a task's log lines in chunks."""
        controller = self._controllers.get(task_id)
        output_closed = controller.output_closed if controller is not None else None
        task = controller.task if controller is not None else None
        path = self._preparer.log_path(container_key(task) if task is not None else task_id)
        async for records in container_logs.stream_records(path, options, output_closed):
            yield [
                calls.LogLine(
                    task_id=task_id,
                    service_name=task.service_name if task is not None else "",
                    slot=task.slot if task is not None else 0,
                    node_id=self._node().id,
                    node_hostname=self._node().hostname,
                    timestamp_unix_ns=record.timestamp_unix_ns,
                    stream=record.stream,
                    line=record.line,
                    skipped=record.skipped,
                )
                for record in records
            ]

    # ---- images ------------------------------------------------------------------------------------

    async def _serve_image_job(self, call: calls.RelayCall, client: ClientStream, scope: ImageScope) -> None:
        """Saves the upload or a container's changes to a file, runs the job in a worker and streams its events."""
        self._scratch.mkdir(mode=0o700, parents=True, exist_ok=True)
        # The worker starts up while the upload is being received.
        async with self._workers.worker() as worker:
            with tempfile.NamedTemporaryFile(dir=self._scratch, prefix="upload-") as upload:
                await client.send(calls.RelayOutput(ready=True))
                work: jobs.Work
                if call.HasField("image_commit"):
                    work = await self._files.write_changes(call.image_commit, upload.file)
                else:
                    await _receive_upload(client, upload.file)
                    work = _image_work(call)
                async for output in worker.run(jobs.ImageJob(str(self._images.root), work, upload.name, scope)):
                    await self._forward_job_output(client, output)

    async def _serve_image_save(self, call: calls.ImageSaveCall, client: ClientStream) -> None:
        """Streams an image archive to the client while a worker process writes it."""
        self._scratch.mkdir(mode=0o700, parents=True, exist_ok=True)
        async with self._workers.worker() as worker, archive_pipe(self._scratch) as (path, reader):

            async def forward() -> None:
                while data := await reader.read(defaults.RELAY_CHUNK_BYTES):
                    await client.send(calls.RelayOutput(data=data))

            forwarding = asyncio.create_task(forward(), name="image-save")
            try:
                leave_out = list(call.chains_here)[: defaults.FETCH_CHAINS_MAX]
                work = jobs.Save(list(call.references), leave_out, call.with_origins)
                async for output in worker.run(jobs.ImageJob(str(self._images.root), work, path)):
                    if isinstance(output, jobs.JobResult):
                        await forwarding  # Send the whole archive before the result.
                    await self._forward_job_output(client, output)
            finally:
                forwarding.cancel()
                await asyncio.gather(forwarding, return_exceptions=True)

    async def _serve_fetch(self, call: calls.ImageFetchCall, client: ClientStream) -> None:
        """Fetches an image from another node and reports the progress."""
        fetching = asyncio.create_task(self._peers.fetch(call.reference, call.image_id), name="image-fetch")
        try:
            while not (await asyncio.wait({fetching}, timeout=defaults.TRANSFER_PROGRESS_MS / 1000))[0]:
                if transfer := self._peers.transfers.get(call.image_id):
                    await client.send(calls.RelayOutput(image_transfer=transfer))
            await fetching
        finally:
            fetching.cancel()
        if "@" not in call.reference:
            # The user chose this image, so it replaces even one that was tagged later on this node.
            await asyncio.to_thread(self._images.tag, call.image_id, call.reference, call.tagged_at_unix_ms)
        fetched = image_summary(await asyncio.to_thread(self._images.resolve, call.image_id), self._node())
        await client.send(calls.RelayOutput(result=calls.RelayResult(images=[fetched])))

    async def _serve_prune(self, call: calls.ImagePruneCall, client: ClientStream) -> None:
        """Removes unused images or build cache entries, and reports progress because that can be slow."""

        def matches(image: ImageInfo) -> bool:
            return is_selected(call.filter, dict(image.config.labels), unix_ms(image.created))

        if call.only_build_cache:
            work = self._collection.prune_build_cache()
        else:
            work = self._collection.prune(named=call.all, only=matches if call.HasField("filter") else None)
        pruning = asyncio.create_task(work, name="image-prune")
        try:
            while not (await asyncio.wait({pruning}, timeout=PRUNE_PROGRESS_S))[0]:
                progress = calls.BuildProgress(text=f"{self._node().hostname}: {self._collection.progress_text}")
                await client.send(calls.RelayOutput(build_progress=progress))
            removed = await pruning
        finally:
            pruning.cancel()
        pruned = calls.ImagePruneResult(
            untagged=removed.untagged, deleted=removed.deleted, freed_bytes=removed.freed_bytes
        )
        await client.send(calls.RelayOutput(result=calls.RelayResult(image_prune=pruned)))

    async def _forward_job_output(self, client: ClientStream, output: jobs.JobOutput) -> None:
        match output:
            case jobs.Progress(text):
                await client.send(calls.RelayOutput(build_progress=calls.BuildProgress(text=text)))
            case jobs.Transferred():
                await client.send(calls.RelayOutput(image_transfer=output.to_proto()))
            case jobs.Pushed(digest, size_bytes, media_type):
                manifest = calls.ManifestDescriptor(digest=digest, size_bytes=size_bytes, media_type=media_type)
                await client.send(calls.RelayOutput(pushed=manifest))
            case jobs.JobResult(done):
                infos = (replace(self._images.resolve(image_id), references=names) for image_id, names in done)
                images = await asyncio.to_thread(list, (image_summary(info, self._node()) for info in infos))
                await client.send(calls.RelayOutput(result=calls.RelayResult(images=images)))


def _image_work(call: calls.RelayCall) -> jobs.Work:
    match call.WhichOneof("call"):
        case "image_pull":
            return jobs.Pull(call.image_pull.reference, to_login(call.image_pull.login), call.image_pull.platform)
        case "image_push":
            return jobs.Push(call.image_push.reference, to_login(call.image_push.login))
        case "image_import":
            return jobs.Import(call.image_import.reference, list(call.image_import.changes), call.image_import.platform)
        case _:
            return jobs.Load()


async def _check_login(client: str, login: calls.RegistryLogin) -> None:
    credentials = to_login(login)
    if credentials is None:
        raise RelayFailed("INVALID_ARGUMENT", "cannot check credentials without a registry; specify one")
    try:
        await run_for_client(client, lambda: check_login(credentials))
    except RegistryDenied as error:
        raise RelayFailed("UNAUTHENTICATED", str(error)) from error


async def _receive_upload(client: ClientStream, file: IO[bytes]) -> None:
    while (frame := await client.next_input()) is not None:
        if frame.HasField("end_of_data"):
            return
        await asyncio.to_thread(append_to_archive, file, frame.data)
    raise RelayFailed("CANCELLED", "the upload was interrupted; try again")


async def _until_cancelled(client: ClientStream) -> None:
    while await client.next_input() is not None:
        pass
