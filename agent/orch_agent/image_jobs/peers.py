"""Fetches images from other nodes, for locally built images and when a registry is unavailable.

An image is requested by its ID or by its registry digest. Both cover the config and every layer, so the received
archive is fully verified. The image gets only the requested name, whatever names the archive contains.
"""

import asyncio
from collections.abc import Callable
from pathlib import Path

import grpc

from orch_agent.errors import RelayFailed, closed_channel_as_error
from orch_agent.helpers.owners import CLUSTER
from orch_agent.image_jobs.jobs import ImageWorkers, append_to_archive, temporary_archive
from orch_agent.image_jobs.messages import Accept
from orch_agent.single_flight import SingleFlight
from orch_images.catalog import ImageCatalog
from orch_images.errors import DiskFull, ImageError
from orch_proto import defaults, dispatcher_pb2_grpc
from orch_proto import dispatcher_pb2 as dispatcher
from orch_proto import node_pb2 as calls
from orch_rpc.errors import from_status
from orch_support import loggers
from orch_support.errors import ExplainedError

log = loggers.get("images")
#: The maximum number of concurrent fetches.
MAX_FETCHES = 3
FETCH_TIMEOUT_S = 3600.0


class FetchFailed(ImageError):  # noqa: N818
    """Raised when no other node could provide the image."""


class ImagePeers:
    """Downloads images from other nodes through a manager, and loads them into this node's image store.

    Args:
        node_id: this node's ID.
        images: the image store.
        workers: loads the received archives.
        scratch: the directory for downloads in progress.
        channel: returns the channel to a manager, or None while disconnected.
    """

    def __init__(
        self,
        node_id: str,
        images: ImageCatalog,
        workers: ImageWorkers,
        scratch: Path,
        channel: Callable[[], grpc.aio.Channel | None],
    ) -> None:
        self._node_id = node_id
        self._images = images
        self._workers = workers
        self._scratch = scratch
        self._channel = channel
        self._in_progress: SingleFlight[None] = SingleFlight()
        #: Progress of the downloads under way, by image ID or digest.
        self.transfers: dict[str, calls.Progress] = {}
        self._permits = asyncio.Semaphore(MAX_FETCHES)

    async def fetch(self, reference: str, image_id: str) -> None:
        """Downloads an image from another node, and waits until it is in this node's store.

        Concurrent callers share one download, which continues even if they are cancelled.

        Args:
            reference: the name to give the image.
            image_id: an image ID, or a registry reference with a digest.

        Raises:
            FetchFailed: the image could not be fetched.
        """
        await self._in_progress.run(image_id, lambda: self._fetch(reference, image_id))

    async def _fetch(self, reference: str, image_id: str) -> None:
        what = f"cannot fetch {reference} from another node"
        try:
            async with self._permits, asyncio.timeout(FETCH_TIMEOUT_S):
                with closed_channel_as_error():
                    await self._download_and_load(reference, image_id)
        except TimeoutError:
            raise FetchFailed(f"{what}: it took more than {FETCH_TIMEOUT_S:g} s; try again") from None
        except grpc.aio.AioRpcError as error:
            refusal = from_status(error.code(), error.details() or "")
            # Prefer the manager's `why`, since its `what` would repeat ours. An error from gRPC itself has only a
            # `what`.
            explained = ExplainedError(what, refusal.why or refusal.what, refusal.advice)
            raise FetchFailed(str(explained).replace("\n", ": ")) from error
        except (RelayFailed, DiskFull, OSError) as error:
            raise FetchFailed(f"{what}: {error}") from error
        finally:
            self.transfers.pop(image_id, None)

    async def _download_and_load(self, reference: str, image_id: str) -> None:
        channel = self._channel()
        if channel is None:
            raise RelayFailed("UNAVAILABLE", "no manager is available; the download will be retried")
        started_s = asyncio.get_running_loop().time()
        request = dispatcher.FetchImageRequest(
            node_id=self._node_id,
            reference=reference,
            image_id=image_id,
            chains_here=await asyncio.to_thread(self._images.layers.chain_ids, defaults.FETCH_CHAINS_MAX),
        )
        await self._workers.prepare()
        async with temporary_archive(self._scratch, "fetch-") as file:
            received = 0
            source = dispatcher.ImageSource()
            transfer = self.transfers[image_id] = calls.Progress(phase=calls.Progress.PHASE_PULLING)
            call = dispatcher_pb2_grpc.RelayStub(channel).FetchImage(request)
            try:
                async for part in call:
                    if part.HasField("source"):
                        source = part.source
                        transfer.peer = source.hostname
                    received += len(part.data)
                    transfer.done_bytes = received
                    transfer.total_bytes = max(received, source.estimated_bytes)
                    await asyncio.to_thread(append_to_archive, file, part.data)
            finally:
                call.cancel()
            transfer.phase = calls.Progress.PHASE_UNPACKING
            transfer.total_bytes = received
            # A service can pair any name with any ID, so the name needs the manager's confirmation.
            name = reference if source.tagged_at_unix_ms or "@" in image_id else ""
            work = Accept(image_id, name, source.tagged_at_unix_ms)
            await self._workers.run(work, CLUSTER, archive=file.name)
        elapsed_s = asyncio.get_running_loop().time() - started_s
        log.info("image.fetched", image=reference, bytes=received, seconds=round(elapsed_s, 1))
