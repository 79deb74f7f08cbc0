"""Finds what is using a node's disk space, inodes or memory, to explain disk pressure or memory pressure.

Unlike ``system df``, this runs automatically, so it examines only a limited number of files.
"""

import asyncio
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from orch_agent.helpers.owners import CLUSTER
from orch_agent.helpers.process import call_helper
from orch_agent.runtime import Runtime
from orch_agent.task.controller import TaskController
from orch_agent.tree_sizes.messages import SIZES_HELPER, Amounts, SampleTrees
from orch_agent.tree_sizes.meter import helper_meter
from orch_agent.volumes.btrfs.pool import LOOPBACK_IMAGE, POOL
from orch_builder.cache.build_cache import BuildCache
from orch_images.catalog import ImageCatalog
from orch_images.files import TreeMeter
from orch_model.services.modes import is_standalone
from orch_proto import defaults
from orch_proto.objects_pb2 import Consumer
from orch_proto.types_pb2 import Capacity

_BLOCK_BYTES: Final = 512  # The unit of st_blocks; see stat(2).
#: The kind of consumer for each subdirectory of the state directory, apart from volumes. All others count as "state".
_KINDS: Final = {"images": "images", "uploads": "images", "snapshots": "layers", "logs": "logs"}


@dataclass(frozen=True, slots=True)
class ConsumerFinder:
    """Measures how much of a node's disk or memory its services, volumes, images, logs and other consumers use."""

    state_dir: Path
    images: ImageCatalog
    runtime: Runtime
    #: A live view of the node's tasks by ID.
    controllers: Mapping[str, TaskController]

    async def find(self, capacity: Capacity) -> list[Consumer]:
        """Returns what uses the memory or file system that `capacity` describes, with amounts, in no order."""
        if capacity.resource == "memory":
            return _with_rest(await self._services(), capacity, "processes")
        return await disk_consumers(self.state_dir, self.images, capacity)

    async def _services(self) -> list[Consumer]:
        amounts: Counter[tuple[str, str]] = Counter()
        for container in await self.runtime.stats():
            if controller := self.controllers.get(container.id):
                kind = "container" if is_standalone(controller.task) else "service"
                amounts[kind, controller.task.service_name] += container.memory_working_set_bytes
        return [Consumer(kind=kind, name=name, amount=amount) for (kind, name), amount in amounts.items()]


async def disk_consumers(state_dir: Path, images: ImageCatalog, capacity: Capacity) -> list[Consumer]:
    """Measures what uses the space or the inodes of one file system, such as images, logs and each volume.

    The number of files that it examines is limited, so some amounts may be marked as partial.

    Raises:
        OSError, RelayFailed: the directories cannot be measured.
    """
    trees = await asyncio.to_thread(lambda: dict(_trees(state_dir, Path(capacity.path).stat().st_dev)))
    request = SampleTrees(list(map(str, trees)), capacity.resource == "inodes", defaults.PRESSURE_FILES)
    name = "the helper that measures the disk usage"
    sample: Amounts = await call_helper(SIZES_HELPER, request, Amounts, name=name, owner=CLUSTER, is_periodic=True)
    return await asyncio.to_thread(_consumers, state_dir, images, capacity, trees, sample, meter=helper_meter(CLUSTER))


def _consumers(
    state_dir: Path,
    images: ImageCatalog,
    capacity: Capacity,
    trees: Mapping[Path, tuple[str, str]],
    sample: Amounts,
    *,
    meter: TreeMeter,
) -> list[Consumer]:
    found = {(kind, name): Consumer(kind=kind, name=name) for kind, name in trees.values()}
    for key, amount in zip(trees.values(), sample.amounts, strict=True):
        found[key].amount += amount
    for path in sample.unfinished:
        found[trees[Path(path)]].is_partial = True
    consumers = list(found.values())
    if capacity.resource == "space" and images.root in trees:
        consumers.append(_split_off_cache(found["images", ""], images, meter))
    rest = "files"
    loopback_image = state_dir / "volumes" / LOOPBACK_IMAGE
    if capacity.resource == "space" and loopback_image.exists():
        if Path(capacity.path).name == POOL:
            rest = "snapshots"
        elif loopback_image.stat().st_dev == Path(capacity.path).stat().st_dev:
            consumers.append(Consumer(kind="pool", amount=loopback_image.stat().st_blocks * _BLOCK_BYTES))
    return _with_rest(consumers, capacity, "uncounted" if sample.unfinished else rest)


def _trees(state_dir: Path, device: int) -> Iterator[tuple[Path, tuple[str, str]]]:
    """Yields orch's directories that are on a device, each with the (kind, name) of the consumer that it counts as."""
    volumes = state_dir / "volumes"
    for path in (*state_dir.iterdir(), *volumes.glob("*")):
        with suppress(OSError):  # The directory may have been removed in the meantime.
            if path.parent == volumes and (path / "_data").is_symlink() and (volumes / POOL).stat().st_dev == device:
                yield path / "_data", ("state", "") if path.name.startswith(".") else ("volume", path.name)
                continue
            if path == volumes or not path.is_dir() or path.stat().st_dev != device:
                continue
            if path.parent == volumes and not path.name.startswith("."):
                yield path, ("volume", path.name)
            else:
                yield path, (_KINDS.get(path.name, "state"), "")


def _split_off_cache(store: Consumer, images: ImageCatalog, meter: TreeMeter) -> Consumer:
    """Subtracts the build cache from the image store's measured amount, and returns it as a separate consumer.

    If the store was only partly measured, its amount is raised to the recorded size of its images' layers.
    """
    cache_bytes = BuildCache(images).usage(meter).size_bytes
    store.amount = max(store.amount - cache_bytes, 0)
    if store.is_partial:
        layers = map(images.layers.get, {chain for image in images.scan() for chain in image.chain_ids})
        store.amount = max(store.amount, sum(layer.size_bytes for layer in layers if layer))
    return Consumer(kind="cache", amount=cache_bytes)


def _with_rest(consumers: list[Consumer], capacity: Capacity, kind: str) -> list[Consumer]:
    return [*consumers, Consumer(kind=kind, amount=max(capacity.used - sum(each.amount for each in consumers), 0))]
