"""Snapshots of plain directories: copies them while their tasks run, and repeats the changes while those are frozen."""

import asyncio
import os
import shutil
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from pathlib import Path
from typing import Final

from orch_agent.backups.messages import (
    PROGRAM_PATH,
    RSYNC_HELPER,
    Copied,
    CopyProgress,
    CopyVolumes,
    Directories,
    Measured,
    Sizes,
)
from orch_agent.backups.snapshots.freezing import TaskFreezer
from orch_agent.backups.snapshots.interface import VolumeSnapshot
from orch_agent.client_threads import run_for_client
from orch_agent.errors import RelayFailed
from orch_agent.helpers.owners import CLUSTER
from orch_agent.helpers.process import STREAM_TIMEOUT_S, Helper, start_helper
from orch_agent.volumes.errors import NoSpace, VolumeError
from orch_agent.volumes.messages import Proceed
from orch_agent.volumes.space import require_space
from orch_agent.volumes.store import VolumeStore
from orch_proto import defaults
from orch_proto.node_pb2 import Progress
from orch_support.waiting import wait_until

_EXIT_TIMEOUT_S: Final = 60.0


class _Progress:
    """How far the copy has come. Later passes repeat a part of the first, and do not move it backwards."""

    def __init__(self, shown: Progress) -> None:
        self._shown = shown
        self._done_bytes: dict[str, int] = {}

    async def follow(self, helper: Helper) -> None:
        """Takes the helper's reports until it has finished copying."""
        while True:
            message: CopyProgress | Copied = await helper.receive(CopyProgress | Copied)
            if isinstance(message, Copied):
                return
            if message.done_bytes >= self._done_bytes.get(message.volume, 0):
                self._done_bytes[message.volume] = message.done_bytes
                self._shown.volume = message.volume
                self._shown.done_bytes = message.done_bytes
                self._shown.total_bytes = message.total_bytes


class SpaceReservations:
    """Makes a backup wait while the disk has no room for its copy beside those of other backups.

    Two copies that fit only one at a time would otherwise fill the disk together, and both backups would fail.
    """

    def __init__(self) -> None:
        self._sizes: list[int] = []
        self._released = asyncio.Event()

    async def reserve(self, directory: Path, size_bytes: int) -> Callable[[], None]:
        """Waits until a copy fits into `directory` or is the only one. Returns a function that releases its space."""

        def may_start() -> bool:
            try:
                require_space(directory, size_bytes + sum(self._sizes))
            except NoSpace:
                return not self._sizes
            return True

        def release() -> None:
            self._sizes.remove(size_bytes)
            self._released.set()

        await wait_until(may_start, self._released)
        self._sizes.append(size_bytes)
        return release


class RsyncSnapshotter:
    """A `Snapshotter` that makes a second copy beside the volumes. After a crash, `VolumeStore` removes that."""

    def __init__(self, store: VolumeStore, freezer: TaskFreezer) -> None:
        self._store = store
        self._freezer = freezer
        self._space = SpaceReservations()

    @asynccontextmanager
    async def take(
        self, volumes: Sequence[str], *, max_pause_ms: int, progress: Progress
    ) -> AsyncIterator[VolumeSnapshot]:
        """See `Snapshotter.take`."""
        if shutil.which("rsync", path=PROGRAM_PATH) is None:
            raise VolumeError("rsync is not installed on the node", "install it there: apt-get install rsync")
        progress.phase = Progress.PHASE_COPYING
        limit_ms = max_pause_ms or defaults.BACKUP_MAX_PAUSE_MS
        async with AsyncExitStack() as cleanup:
            yield await self._stage(volumes, limit_ms, _Progress(progress), cleanup)

    async def _stage(
        self, volumes: Sequence[str], max_pause_ms: int, progress: _Progress, cleanup: AsyncExitStack
    ) -> VolumeSnapshot:
        copies = {}
        reservation = cleanup.enter_context(ExitStack())  # it ends last, when the copies have been removed
        try:
            for volume in volumes:
                copies[volume] = await asyncio.to_thread(self._store.stage_empty)
                cleanup.push_async_callback(self._discard, copies[volume])
            return await self._copy(copies, max_pause_ms, progress, reservation)
        except RelayFailed as error:
            kind = NoSpace if error.code == "RESOURCE_EXHAUSTED" else VolumeError
            raise kind(error.reason, error.advice or "try again") from error
        except OSError as error:
            raise VolumeError(f"cannot copy the volume: {error}", "check the node's disk") from error

    async def _copy(
        self, copies: Mapping[str, Path], max_pause_ms: int, progress: _Progress, reservation: ExitStack
    ) -> VolumeSnapshot:
        identities = await asyncio.to_thread(self._identities, copies)
        group = await asyncio.to_thread(self._directories, copies)
        request = CopyVolumes(group, max_pause_ms)
        name = "the helper that copies the volume"
        async with start_helper(
            RSYNC_HELPER, request, name=name, owner=CLUSTER, timeout_s=STREAM_TIMEOUT_S, exit_wait_s=_EXIT_TIMEOUT_S
        ) as helper:

            async def last_pass() -> None:
                self._require_populated(group)
                helper.send(Proceed())
                await progress.follow(helper)
                self._require_populated(group)

            measured: Measured = await helper.receive(Measured)
            with helper.without_deadline():
                reservation.callback(await self._space.reserve(Path(group[0].copy), measured.copy_bytes))
            helper.send(Proceed())
            await progress.follow(helper)
            pause = await self._freezer.run_frozen(list(copies), last_pass, max_pause_ms)
            if await asyncio.to_thread(self._identities, copies) != identities:
                raise VolumeError("the volume was replaced while it was read", "try again")
            helper.send(Proceed())
            sizes: Sizes = await helper.receive(Sizes)
        return VolumeSnapshot(copies, sizes.apparent_bytes, pause.began_at_monotonic_s, pause.duration_ms)

    def _directories(self, copies: Mapping[str, Path]) -> tuple[Directories, ...]:
        return tuple(
            Directories(volume, os.path.realpath(self._store.readable(volume).path), os.path.realpath(copy))
            for volume, copy in copies.items()
        )

    def _identities(self, volumes: Iterable[str]) -> list[tuple[str, int]]:
        return [self._store.identity(volume) for volume in volumes]

    def _require_populated(self, group: Sequence[Directories]) -> None:
        for each in group:
            if self._store.is_being_populated(each.volume):
                raise VolumeError(f"volume {each.volume} is still being filled from its image", "try again")

    async def _discard(self, copy: Path) -> None:
        await asyncio.shield(run_for_client("snapshots", lambda: self._store.discard(copy)))
