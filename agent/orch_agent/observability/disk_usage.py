"""Measures the disk space used by images, writable layers, volumes, the build cache, partial downloads and logs."""

from collections.abc import Collection, Iterable
from pathlib import Path

from orch_agent.host.capacity import read_disks
from orch_agent.volumes.store import VolumeStore
from orch_agent.worker.in_use import InUse
from orch_builder.cache.build_cache import BuildCache
from orch_images.catalog import ImageCatalog
from orch_images.files import TreeMeter
from orch_images.layers.snapshots import Snapshots
from orch_proto import node_pb2 as calls

_BLOCK_BYTES = 512  # The unit of st_blocks on every file system; see stat(2).


class DiskMeter:
    """Measures the node's disk usage for ``system df``."""

    def __init__(
        self, state_dir: Path, images: ImageCatalog, snapshots: Snapshots, volumes: VolumeStore, in_use: InUse
    ) -> None:
        self._state_dir = state_dir
        self._images = images
        self._snapshots = snapshots
        self._volumes = volumes
        self._in_use = in_use

    def measure(self, call: calls.DiskUsageCall, meter: TreeMeter) -> calls.DiskUsageResult:
        """Returns the node's disk usage in all categories, or only for containers if the call asks for that.

        Blocks while `meter` walks the directories.
        """
        if call.only_containers:
            return calls.DiskUsageResult(usages=[container_usage(self._snapshots, self._in_use.containers(), meter)])
        usages = disk_usage(
            self._images,
            self._snapshots,
            self._volumes,
            meter,
            images_in_use=self._in_use.images(),
            volumes_in_use={volume.name for volume in self._volumes.list() if self._in_use.used_by(volume.name)},
            running=self._in_use.containers(),
        )
        logs = _sizes({path.name: path for path in _entries(self._state_dir / "logs") if path.is_dir()}, meter)
        active = logs.keys() & set(self._in_use.containers())
        # Nothing is reclaimable, because no prune removes logs.
        usages.append(calls.DiskUsage(kind="Logs", total=len(logs), active=len(active), size_bytes=sum(logs.values())))
        return calls.DiskUsageResult(usages=usages, disks=read_disks(self._state_dir))


def disk_usage(
    images: ImageCatalog,
    snapshots: Snapshots,
    volumes: VolumeStore,
    meter: TreeMeter,
    *,
    images_in_use: Collection[str],
    volumes_in_use: Collection[str],
    running: Collection[str],
) -> list[calls.DiskUsage]:
    """Returns disk usage by category. Blocks while `meter` walks the volume and container directories.

    Args:
        images: the node's images. A shared layer is counted once.
        snapshots: the containers' writable layers.
        volumes: the named volumes.
        meter: measures the directories.
        images_in_use: the IDs of the images that tasks use.
        volumes_in_use: the names of the volumes that tasks mount.
        running: the IDs of the live tasks.
    """
    by_image = {image.id: image.chain_ids for image in images.scan()}
    needed = {chain for image_id in images_in_use for chain in by_image.get(image_id, ())}
    image_chains = {chain for chains in by_image.values() for chain in chains}
    sizes = {chain: layer.size_bytes for chain in image_chains if (layer := images.layers.get(chain))}
    volume_sizes = _sizes({volume.name: Path(volume.path) for volume in volumes.list()}, meter)
    parts = [_file_bytes(path) for path in _entries(images.root / "downloads")]
    cache = BuildCache(images).usage(meter)
    image_bytes = sum(sizes.values())
    return [
        calls.DiskUsage(
            kind="Images",
            total=len(by_image),
            active=len(by_image.keys() & set(images_in_use)),
            size_bytes=image_bytes,
            reclaimable_bytes=image_bytes - sum(sizes.get(chain, 0) for chain in needed),
        ),
        container_usage(snapshots, running, meter),
        _summarise("Local Volumes", volume_sizes, volumes_in_use),
        calls.DiskUsage(
            kind="Build Cache",
            total=cache.total,
            active=cache.active,
            size_bytes=cache.size_bytes,
            reclaimable_bytes=cache.size_bytes - cache.active_bytes,
        ),
        calls.DiskUsage(kind="Downloads", total=len(parts), size_bytes=sum(parts), reclaimable_bytes=sum(parts)),
    ]


def container_usage(snapshots: Snapshots, running: Collection[str], meter: TreeMeter) -> calls.DiskUsage:
    """Returns the disk usage of the containers' writable layers. Those not in `running` count as reclaimable.

    Blocks while `meter` walks the layers.
    """
    sizes = _sizes({directory.name: directory for directory in snapshots.directories()}, meter)
    return _summarise("Containers", sizes, running)


def _sizes(directories: dict[str, Path], meter: TreeMeter) -> dict[str, int]:
    return dict(zip(directories, meter(list(directories.values())), strict=True))


def _summarise(kind: str, sizes: dict[str, int], active: Collection[str]) -> calls.DiskUsage:
    return calls.DiskUsage(
        kind=kind,
        item_bytes=sizes,
        total=len(sizes),
        active=len(sizes.keys() & set(active)),
        size_bytes=sum(sizes.values()),
        reclaimable_bytes=sum(size for name, size in sizes.items() if name not in active),
    )


def _entries(directory: Path) -> Iterable[Path]:
    return directory.iterdir() if directory.exists() else ()


def _file_bytes(path: Path) -> int:
    try:
        return path.stat().st_blocks * _BLOCK_BYTES
    except FileNotFoundError:
        return 0
