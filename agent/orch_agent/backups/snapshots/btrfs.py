"""Snapshots of subvolumes. Their tasks are frozen only while the kernel takes them."""

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import ExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Final

from orch_agent.backups.messages import FILES_HELPER, MeasureCopies, Sizes
from orch_agent.backups.snapshots.freezing import Pause, TaskFreezer
from orch_agent.backups.snapshots.interface import Snapshotter, VolumeSnapshot
from orch_agent.client_threads import run_for_client, run_to_the_end
from orch_agent.helpers.owners import CLUSTER
from orch_agent.helpers.process import STREAM_TIMEOUT_S, call_helper
from orch_agent.volumes.btrfs import subvolumes
from orch_agent.volumes.errors import PauseTooLong, VolumeError
from orch_agent.volumes.mount_table import mount_in
from orch_agent.volumes.store import VolumeStore
from orch_images import files
from orch_proto import defaults
from orch_proto.node_pb2 import Progress

#: File times have steps of up to 10 ms. A write after the snapshot must not get the time of one before it.
_SHORTEST_PAUSE_S: Final = 0.01


class BtrfsSnapshotter:
    """A `Snapshotter` for subvolumes. A group that has a plain directory too is left to `other` as a whole."""

    def __init__(self, store: VolumeStore, freezer: TaskFreezer, other: Snapshotter) -> None:
        self._store = store
        self._freezer = freezer
        self._other = other

    @asynccontextmanager
    async def take(
        self, volumes: Sequence[str], *, max_pause_ms: int, progress: Progress
    ) -> AsyncIterator[VolumeSnapshot]:
        """See `Snapshotter.take`."""
        found = await asyncio.to_thread(lambda: [self._store.readable(volume) for volume in volumes])
        if not all(volume.is_subvolume for volume in found):
            async with self._other.take(volumes, max_pause_ms=max_pause_ms, progress=progress) as snapshot:
                yield snapshot
            return
        cleanup = ExitStack()
        try:
            staging = await run_to_the_end(lambda: cleanup.enter_context(self._store.pool.incoming()))

            def save(source: Path, volume: str) -> None:
                subvolumes.snapshot(source, staging / volume, read_only=True)

            pause = await self._snapshot(volumes, save, max_pause_ms or defaults.BACKUP_MAX_PAUSE_MS)
            directories = {volume: staging / volume for volume in volumes}
            request = MeasureCopies({volume: str(path) for volume, path in directories.items()})
            name = "the helper that measures the snapshot"
            sizes: Sizes = await call_helper(
                FILES_HELPER, request, Sizes, name=name, owner=CLUSTER, timeout_s=STREAM_TIMEOUT_S
            )
            yield VolumeSnapshot(directories, sizes.apparent_bytes, pause.began_at_monotonic_s, pause.duration_ms)
        finally:
            await run_to_the_end(cleanup.close)

    async def keep(self, volumes: Sequence[str], snapshot_id: str, *, max_pause_ms: int = 0) -> Pause:
        """Adds a snapshot of each volume to the pool, all of the same moment and on disk, or adds none.

        Raises:
            VolumeNotFound: a volume does not exist.
            VolumeError: it is not a subvolume, contains another, needs a longer pause, or has that snapshot already.
        """
        pool = self._store.pool
        added: list[str] = []

        def save(source: Path, volume: str) -> None:
            pool.add_snapshot(source, volume, snapshot_id)
            added.append(volume)

        def undo() -> None:
            for volume in added:
                with suppress(OSError):  # the leader has it deleted later
                    pool.delete_snapshot(volume, snapshot_id)

        max_pause_ms = max_pause_ms or defaults.SNAPSHOT_MAX_PAUSE_MS
        try:
            return await self._snapshot(volumes, save, max_pause_ms)
        except PauseTooLong as error:  # its own advice is for backups
            await run_to_the_end(undo)
            why = f"the snapshot needs a longer pause than {max_pause_ms / 1000:g} s, so the tasks were thawed"
            advice = (
                "if this lasts, the disk is too slow for the writes: move the volume, or other load, to another node"
            )
            raise PauseTooLong(why, advice) from error
        except BaseException:
            await run_to_the_end(undo)
            raise

    async def _snapshot(self, volumes: Sequence[str], save: Callable[[Path, str], None], max_pause_ms: int) -> Pause:
        def flush() -> dict[str, Path]:
            """Writes out what the tasks have left in memory, which would otherwise make the pause longer."""
            sources = {volume: self._source(volume) for volume in volumes}
            for volume, source in sources.items():
                if point := mount_in(source):
                    why = f"a snapshot of volume {volume} would lack the file system that is mounted at {point}"
                    raise VolumeError(why, "unmount it")
            files.sync_tree(self._store.pool.path)
            return sources

        def save_all() -> None:
            end_s = time.monotonic() + _SHORTEST_PAUSE_S
            for volume, source in sources.items():
                self._require_complete(volume, source)
                save(source, volume)
            if any(self._source(volume) != source for volume, source in sources.items()):
                raise VolumeError("the volume was replaced while it was read", "try again")
            time.sleep(max(end_s - time.monotonic(), 0))

        try:
            sources = await run_for_client("snapshots", flush)
            return await self._freezer.run_frozen(volumes, lambda: run_to_the_end(save_all), max_pause_ms)
        except OSError as error:
            raise VolumeError(f"cannot take a snapshot: {error}", "check the node's disk, and dmesg there") from error

    def _source(self, name: str) -> Path:
        volume = self._store.readable(name)
        if not volume.is_subvolume:
            raise VolumeError(f"volume {name} is not on btrfs yet", "orch status shows why it has not been converted")
        return Path(volume.path)

    def _require_complete(self, volume: str, source: Path) -> None:
        if self._store.is_being_populated(volume):
            raise VolumeError(f"volume {volume} is still being filled from its image", "try again")
        # Any user can create one, and a snapshot has an empty directory in its place.
        if nested := subvolumes.nested_name(source):
            raise VolumeError(
                f"volume {volume} contains the btrfs subvolume {nested!r}, whose files no snapshot would have",
                "copy them into a plain directory, and delete the subvolume",
            )
