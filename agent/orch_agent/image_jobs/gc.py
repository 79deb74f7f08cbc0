"""Garbage collection of unused images, on request or when the disk is nearly full.

The node picks candidates by age. A manager then reports which of them are still needed by a task or by a service's
current or previous spec. No image is removed while the managers are unreachable.

Above the high watermark, the collector removes untagged images, then the build cache, then the least recently used
images, until disk usage falls to the low watermark.
"""

import asyncio
import os
import time
from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass, replace
from itertools import batched
from pathlib import Path

import grpc

from orch_agent.errors import RelayFailed, closed_channel_as_error
from orch_agent.helpers.owners import CLUSTER
from orch_agent.tree_sizes.meter import helper_meter
from orch_builder.cache.build_cache import BuildCache
from orch_images.catalog import ImageCatalog
from orch_images.errors import ImageError, ImageInUse, ImageNotFound
from orch_images.files import TreeMeter
from orch_images.model import ImageConfig, ImageInfo
from orch_model.access.image_scope import tagged_name
from orch_model.builds.order import recorded_bases
from orch_proto import defaults, dispatcher_pb2_grpc
from orch_proto import dispatcher_pb2 as dispatcher
from orch_rpc.errors import from_status
from orch_support import loggers

log = loggers.get("images")
CHECK_PERIOD_S = 60.0
RPC_TIMEOUT_S = 10.0
#: Automatic collection spares images that were added or used within this time, because they may belong to a task that
#: is still being prepared.
MIN_AGE_S = 600.0
OFF = "off"


@dataclass(frozen=True, slots=True)
class Watermarks:
    """Disk usage thresholds in per cent. Image garbage collection starts above `high` and stops at `low`."""

    high: float
    low: float

    @classmethod
    def read(cls, text: str) -> Watermarks | None:
        """Parses the high and low percentages from a value such as ``85,80``. Returns None for ``off``.

        Raises:
            ValueError: the text is invalid.
        """
        if text == OFF:
            return None
        words = text.split(",")
        if len(words) != 2 or not all(word.strip().isdigit() for word in words):
            raise ValueError(f"{text!r} is neither {OFF} nor two percentages such as 85,80")
        high, low = (int(word) for word in words)
        if not 1 <= low < high <= 100:
            raise ValueError(f"{text!r}: the second percentage must be below the first, both from 1 to 100")
        return cls(high, low)


@dataclass(frozen=True, slots=True)
class FileSystemUsage:
    """The usage and capacity of a file system. As in df, blocks reserved for root are excluded."""

    used_bytes: int
    size_bytes: int

    @classmethod
    def measure(cls, path: Path) -> FileSystemUsage:
        """Measures the file system that contains `path`."""
        found = os.statvfs(path)
        used = (found.f_blocks - found.f_bfree) * found.f_frsize
        return cls(used, used + found.f_bavail * found.f_frsize)

    def above(self, per_cent: float) -> int:
        """Returns by how many bytes the usage exceeds `per_cent` of the capacity. Negative if the usage is lower."""
        return self.used_bytes - int(self.size_bytes * per_cent / 100)


@dataclass(frozen=True, slots=True)
class CollectionResult:
    """The result of one image garbage collection: the names untagged, the image IDs deleted and the bytes freed."""

    untagged: tuple[str, ...]
    deleted: tuple[str, ...]
    freed_bytes: int


class CollectionRefused(ImageError):  # noqa: N818
    """Raised when no manager can confirm which images are still needed."""


class ImageGarbageCollector:
    """The garbage collector for this node's images and build cache.

    Args:
        node_id: this node's ID.
        images: the image store.
        in_use: returns the IDs of the images that local tasks use.
        channel: returns the channel to a manager, or None while disconnected.
        marks: the thresholds for automatic collection; None disables it.
        secrets_dir: the directory in which builds store their secrets.
        disk_use: measures the file system.
        now_s: returns the Unix time.
    """

    def __init__(
        self,
        node_id: str,
        images: ImageCatalog,
        in_use: Callable[[], Collection[str]],
        channel: Callable[[], grpc.aio.Channel | None],
        *,
        marks: Watermarks | None,
        secrets_dir: Path | None = None,
        disk_use: Callable[[Path], FileSystemUsage] = FileSystemUsage.measure,
        now_s: Callable[[], float] = time.time,
    ) -> None:
        self._node_id = node_id
        self._images = images
        self._in_use = in_use
        self._channel = channel
        self._marks = marks
        self._disk_use = disk_use
        self._now_s = now_s
        self._cache = BuildCache(images, secrets_dir)
        self._lock = asyncio.Lock()
        #: The total freed by automatic and requested runs since the process started.
        self.freed_bytes = 0
        #: A human-readable description of the current run's progress.
        self.progress_text = "looking for unused images"

    async def run(self) -> None:
        """Keeps the build cache within its limits and disk usage below the high watermark until cancelled."""
        while True:
            await _log_failure(self.trim())
            await asyncio.sleep(CHECK_PERIOD_S)
            await _log_failure(self.check())

    async def trim(self) -> None:
        """Trims the build cache to its limits and removes the leftovers of killed jobs."""
        self.freed_bytes += await asyncio.to_thread(self._cache.trim, helper_meter(CLUSTER))

    async def check(self) -> CollectionResult | None:
        """Removes unused images if disk usage is above the high watermark, until it falls to the low watermark.

        Returns None if usage is not above the high watermark, or if automatic collection is off.

        Raises:
            ImageError: collection failed.
        """
        if self._marks is None:
            return None
        use = await asyncio.to_thread(self._disk_use, self._images.root)
        if use.above(self._marks.high) <= 0:
            return None
        low = self._marks.low
        collected = await self._collect(
            named=True, min_age_s=MIN_AGE_S, has_enough_space=lambda: self._disk_use(self._images.root).above(low) <= 0
        )
        left = await asyncio.to_thread(self._disk_use, self._images.root)
        log.info(
            "image.collected", images=len(collected.deleted), freed_bytes=collected.freed_bytes,
            bytes_above_mark=max(left.above(low), 0),
        )  # fmt: skip
        return collected

    async def prune(self, *, named: bool, only: Callable[[ImageInfo], bool] | None = None) -> CollectionResult:
        """Removes unused images regardless of disk usage. Tagged images are included only if `named` is set.

        If the filter `only` is given, only matching images are removed and the build cache is left alone.

        Raises:
            ImageError: collection failed.
        """
        collected = await self._collect(named=named, min_age_s=0.0, has_enough_space=lambda: False, only=only)
        self._images.on_event("prune", "", {"reclaimed": str(collected.freed_bytes)})
        return collected

    async def prune_build_cache(self) -> CollectionResult:
        """Clears the build cache without removing any image."""
        async with self._lock:
            self.progress_text = "removing the build cache"
            freed_bytes = await asyncio.to_thread(self._cache.clear, helper_meter(CLUSTER))
        self.freed_bytes += freed_bytes
        return CollectionResult((), (), freed_bytes)

    async def _collect(
        self,
        *,
        named: bool,
        min_age_s: float,
        has_enough_space: Callable[[], bool],
        only: Callable[[ImageInfo], bool] | None = None,
    ) -> CollectionResult:
        async with self._lock:
            self.progress_text = "looking for unused images"
            candidates = await asyncio.to_thread(self._candidates, named=named, min_age_s=min_age_s, only=only)
            needed = await self._needed_ids(candidates)
            needed |= await asyncio.to_thread(self._base_ids, {*needed, *self._in_use()})
            unused = [image for image in candidates if image.id not in needed]
            self.progress_text = f"removing {len(unused)} images"
            meter = helper_meter(CLUSTER)
            cache = named and only is None
            collected = await asyncio.to_thread(self._remove, unused, min_age_s, has_enough_space, meter, cache=cache)
        self.freed_bytes += collected.freed_bytes
        return collected

    def _candidates(
        self, *, named: bool, min_age_s: float, only: Callable[[ImageInfo], bool] | None
    ) -> list[ImageInfo]:
        """Returns the unused images that are old enough: untagged ones first, then the least recently used."""
        in_use = set(self._in_use())
        last_used = {}
        oldest_s = self._now_s() - min_age_s
        chosen = []
        for image in filter(only, self._images.scan()):
            is_in_scope = named or not image.references
            if image.id in in_use or not is_in_scope:
                continue
            last_used[image.id] = self._images.last_used_s(image.id)
            if last_used[image.id] <= oldest_s:
                chosen.append(_without_config(image))
        return sorted(chosen, key=lambda image: (bool(image.references), last_used[image.id]))

    def _base_ids(self, needed_ids: Collection[str]) -> set[str]:
        """Returns the IDs of the base images that a deploy needs to build the given images again.

        A built image's labels name its bases that are in no registry. A pulled base is recognised by its layers, which
        removing it would not free anyway.
        """
        images = []
        names: set[str] = set()
        layers: set[str] = set()
        for image in self._images.scan():
            images.append(_without_config(image))
            if image.id in needed_ids and not _is_pulled(image):
                names.update(base for name in image.references for base in recorded_bases(name, image.config.labels))
                layers.update(image.chain_ids)
        named = {image.id for image in images if not names.isdisjoint(map(tagged_name, image.references))}
        return named | {image.id for image in images if _is_pulled(image) and layers.intersection(image.chain_ids[-1:])}

    async def _needed_ids(self, candidates: Sequence[ImageInfo]) -> set[str]:
        """Asks a manager which of the given images are still needed by services, and returns their IDs.

        Raises:
            CollectionRefused: no manager answered.
        """
        if not candidates:
            return set()
        channel = self._channel()
        if channel is None:
            raise CollectionRefused("cannot remove images: no manager is available to confirm that they are unused")
        needed: set[str] = set()
        for batch in batched(candidates, defaults.WANTED_IMAGES_MAX, strict=False):
            request = dispatcher.WantedImagesRequest(node_id=self._node_id, images=map(_image_names, batch))
            try:
                with closed_channel_as_error():
                    stub = dispatcher_pb2_grpc.RelayStub(channel)
                    response = await stub.WantedImages(request, timeout=RPC_TIMEOUT_S)
            except (grpc.aio.AioRpcError, RelayFailed) as error:
                cause = error if isinstance(error, RelayFailed) else from_status(error.code(), error.details() or "")
                reason = str(cause).replace("\n", ": ")
                raise CollectionRefused(
                    f"cannot remove images: no manager confirmed that they are unused ({reason})"
                ) from error
            needed |= set(response.ids)
        return needed

    def _remove(
        self,
        unused: Sequence[ImageInfo],
        min_age_s: float,
        has_enough_space: Callable[[], bool],
        meter: TreeMeter,
        *,
        cache: bool,
    ) -> CollectionResult:
        untagged: list[str] = []
        deleted: list[str] = []
        freed = 0
        cache_pending = cache
        for image in unused:
            if has_enough_space():
                break
            if image.references and cache_pending:  # Clear the build cache before removing the first tagged image.
                cache_pending = False
                freed += self._cache.clear(meter)
                if has_enough_space():
                    break
            if self._images.last_used_s(image.id) > self._now_s() - min_age_s:
                continue  # a task has started using it since it was selected
            try:
                removal = self._images.remove(image.id, in_use=self._in_use(), force=True)
            except ImageNotFound, ImageInUse:
                continue
            freed += removal.freed_bytes
            if removal.deleted_id:
                untagged += removal.untagged
                deleted.append(removal.deleted_id)
            self.progress_text = f"{len(deleted)} of {len(unused)} images removed, {freed >> 20} MiB freed"
        if cache_pending and not has_enough_space():
            freed += self._cache.clear(meter)
        return CollectionResult(tuple(untagged), tuple(deleted), freed)


def _without_config(image: ImageInfo) -> ImageInfo:
    """Returns an image without its configuration, which can have megabytes, so that all images fit in memory."""
    return replace(image, config=ImageConfig())


def _is_pulled(image: ImageInfo) -> bool:
    return any("@" in name for name in image.references)


def _image_names(image: ImageInfo) -> dispatcher.ImageNames:
    digests = {image.id, image.manifest_digest, *(name.partition("@")[2] for name in image.references)} - {""}
    return dispatcher.ImageNames(
        id=image.id, digests=sorted(digests), names=[name for name in image.references if "@" not in name]
    )


async def _log_failure(step: Awaitable[object]) -> None:
    """Runs one step of the periodic clean-up, whose failure must not keep the other step from freeing space."""
    try:
        await step
    except (ImageError, RelayFailed, OSError) as error:
        log.warning("image.gc_failed", reason=str(error))
