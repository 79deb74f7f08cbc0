"""Serves the streaming calls about images, which carry an archive or report progress."""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import IO, Any

from orch_agent.client_stream import ClientStream
from orch_agent.containers.file_calls import FileCalls
from orch_agent.errors import RelayFailed
from orch_agent.helpers.owners import CLUSTER, Owner
from orch_agent.image_jobs import messages as jobs
from orch_agent.image_jobs.gc import ImageGarbageCollector
from orch_agent.image_jobs.jobs import ImageWorkers, append_to_archive, temporary_archive
from orch_agent.image_jobs.peers import ImagePeers
from orch_agent.session.image_calls import bounded_list, image_summary, unix_ms
from orch_images.catalog import ImageCatalog
from orch_images.model import ImageInfo
from orch_images.registry.credentials import to_login
from orch_model.access.image_scope import ImageScope
from orch_model.prune_filters import is_selected
from orch_model.templates.placeholders import NodeFacts
from orch_proto import defaults
from orch_proto import node_pb2 as calls

#: The interval between progress reports while pruning images.
PRUNE_PROGRESS_S = 2.0


class ImageStreams:
    """Loads, saves, transfers and prunes images for clients.

    Args:
        node: returns this node.
        images: the node's image store.
        scratch: the directory for uploads.
        workers: runs the image jobs.
        peers: fetches images from other nodes.
        collection: removes unused images.
        files: provides a container's changes for a commit.
    """

    def __init__(
        self,
        *,
        node: Callable[[], NodeFacts],
        images: ImageCatalog,
        scratch: Path,
        workers: ImageWorkers,
        peers: ImagePeers,
        collection: ImageGarbageCollector,
        files: FileCalls,
    ) -> None:
        self._node = node
        self._images = images
        self._scratch = scratch
        self._workers = workers
        self._peers = peers
        self._collection = collection
        self._files = files

    async def run_job(self, call: calls.RelayCall, client: ClientStream, scope: ImageScope) -> None:
        """Runs an image load, import, commit, pull or push in a helper process, and streams its progress and result.

        The client's upload, or the container's changes for a commit, is first saved to a temporary file.
        """
        owner = Owner.of_client(call.client)
        await self._workers.prepare()
        async with temporary_archive(self._scratch, "upload-") as upload:
            await client.send(calls.RelayOutput(ready=True))
            work: jobs.Work
            if call.HasField("image_commit"):
                work = await self._files.write_changes(call.image_commit, owner, upload)
            else:
                await _receive_upload(client, upload)
                work = _image_work(call)
            on_progress = partial(_send_progress, client)
            result = await self._workers.run(work, owner, archive=upload.name, scope=scope, on_progress=on_progress)
        await self._send_result(client, result)

    async def save(self, call: calls.ImageSaveCall, client: ClientStream, owner: Owner) -> None:
        """Streams an image archive to the client while a helper process writes it."""
        leave_out = list(call.chains_here)[: defaults.FETCH_CHAINS_MAX]
        work = jobs.Save(list(call.references), leave_out, call.with_origins)
        # Another node that fetches the image needs it to start a task.
        owner = CLUSTER if call.with_origins else owner
        result = await self._workers.save(work, owner, lambda data: client.send(calls.RelayOutput(data=data)))
        await self._send_result(client, result)

    async def fetch(self, call: calls.ImageFetchCall, client: ClientStream) -> None:
        """Copies an image from another node to this one, and streams the progress and the result to the client."""
        fetching = asyncio.create_task(self._peers.fetch(call.reference, call.image_id), name="image-fetch")
        try:
            while not await _ends_within(fetching, defaults.TRANSFER_PROGRESS_MS / 1000):
                if transfer := self._peers.transfers.get(call.image_id):
                    await client.send(calls.RelayOutput(progress=transfer))
            await fetching
        finally:
            fetching.cancel()
        if "@" not in call.reference and not call.keeps_names:
            # The user chose this image, so it takes the tag even from an image that was tagged later on this node.
            await asyncio.to_thread(self._images.tag, call.image_id, call.reference, call.tagged_at_unix_ms)
        fetched = image_summary(await asyncio.to_thread(self._images.resolve, call.image_id), self._node())
        await client.send(calls.RelayOutput(result=calls.RelayResult(images=[fetched])))

    async def prune(self, call: calls.ImagePruneCall, client: ClientStream) -> None:
        """Removes unused images or build cache entries, and reports progress because that can be slow."""

        def matches(image: ImageInfo) -> bool:
            return is_selected(call.filter, dict(image.config.labels), unix_ms(image.created))

        if call.only_build_cache:
            work = self._collection.prune_build_cache()
        else:
            work = self._collection.prune(named=call.all, only=matches if call.HasField("filter") else None)
        pruning = asyncio.create_task(work, name="image-prune")
        try:
            while not await _ends_within(pruning, PRUNE_PROGRESS_S):
                progress = calls.Progress(text=f"{self._node().hostname}: {self._collection.progress_text}")
                await client.send(calls.RelayOutput(progress=progress))
            removed = await pruning
        finally:
            pruning.cancel()
        pruned = calls.ImagePruneResult(
            untagged=removed.untagged, deleted=removed.deleted, freed_bytes=removed.freed_bytes
        )
        await client.send(calls.RelayOutput(result=calls.RelayResult(image_prune=pruned)))

    async def _send_result(self, client: ClientStream, result: jobs.JobResult) -> None:
        # An archive can list a thousand large configurations, so they are read in a thread.
        infos = (replace(self._images.resolve(image_id), references=names) for image_id, names in result.images)
        images = await asyncio.to_thread(bounded_list, (image_summary(info, self._node()) for info in infos))
        await client.send(calls.RelayOutput(result=calls.RelayResult(images=images)))


async def _send_progress(client: ClientStream, progress: jobs.JobProgress) -> None:
    match progress:
        case jobs.ProgressText(text):
            await client.send(calls.RelayOutput(progress=calls.Progress(text=text)))
        case jobs.Transferred():
            await client.send(calls.RelayOutput(progress=progress.to_proto()))
        case jobs.Pushed(digest, size_bytes, media_type):
            manifest = calls.ManifestDescriptor(digest=digest, size_bytes=size_bytes, media_type=media_type)
            await client.send(calls.RelayOutput(pushed=manifest))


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


async def _receive_upload(client: ClientStream, file: IO[bytes]) -> None:
    while (frame := await client.next_input()) is not None:
        if frame.HasField("end_of_data"):
            return
        await asyncio.to_thread(append_to_archive, file, frame.data)
    raise RelayFailed("CANCELLED", "the upload was interrupted; try again")


async def _ends_within(work: asyncio.Task[Any], timeout_s: float) -> bool:
    await asyncio.wait({work}, timeout=timeout_s)
    return work.done()
