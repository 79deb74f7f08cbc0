"""Serves the leader's calls that read or write a whole volume, for exports, imports, moves and restores.

node.proto describes the messages of these calls.
"""

import asyncio
import os
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from orch_agent.client_stream import ClientStream
from orch_agent.client_threads import run_for_client
from orch_agent.errors import RelayFailed
from orch_agent.helpers.owners import CLUSTER, Owner
from orch_agent.helpers.process import STREAM_TIMEOUT_S, Helper, start_helper
from orch_agent.volumes.errors import VolumeError, VolumeInUse
from orch_agent.volumes.leader_calls import CallerFrames, answering, run_with_progress
from orch_agent.volumes.messages import ARCHIVE_HELPER, Pack, Proceed, Processed, Report, Unpack
from orch_agent.volumes.space import require_space
from orch_agent.volumes.store import StagedData, VolumeStore
from orch_proto import defaults
from orch_proto import node_pb2 as calls
from orch_proto.backups_pb2 import BackupSource
from orch_support.cancellation import first_error_group
from orch_support.fair_share import FairPermits

_EXIT_TIMEOUT_S: Final = 60.0
#: A tar archive ends with two empty blocks.
_END_MARKER_BYTES: Final = 1024
type _BackupReader = Callable[[BackupSource, Path, calls.Progress], Coroutine[None, None, calls.VolumeReport]]


def _start(request: Pack | Unpack, client: str) -> AbstractAsyncContextManager[Helper]:
    # A move is the cluster's work, so that a node can be drained while a team's quota is full.
    owner = CLUSTER if request.exact else Owner.of_client(client)
    name = "the helper that copies the volume"
    return start_helper(
        ARCHIVE_HELPER, request, name=name, owner=owner, timeout_s=STREAM_TIMEOUT_S, exit_wait_s=_EXIT_TIMEOUT_S
    )


async def _next_report(helper: Helper, client: ClientStream) -> calls.VolumeReport:
    """Waits for the archive helper's next report and returns it, forwarding progress messages to the caller.

    Raises:
        RelayFailed: the helper has failed.
    """
    while True:
        message: Processed | Report = await helper.receive(Processed | Report)
        if isinstance(message, Report):
            return calls.VolumeReport(
                size_bytes=message.size_bytes, warnings=message.warnings, fingerprint=message.fingerprint
            )
        transfer = calls.Progress(phase=calls.Progress.Phase.Value(message.phase), done_bytes=message.done_bytes)
        await client.send(calls.RelayOutput(progress=transfer))


@dataclass(slots=True)
class _Write:
    """The state of a `VolumeWriteCall` in progress: its staged data, and the group with which it is committed."""

    data: StagedData
    group_id: str
    is_committed: bool = False


class VolumeTransfers:
    """Streams whole volumes from this node (`VolumeReadCall`), and replaces them with new data (`VolumeWriteCall`).

    Args:
        volumes: the node's volumes.
        mounting_tasks: returns the tasks that mount a volume.
        read_backup: fills a directory from a backup.
    """

    def __init__(
        self, volumes: VolumeStore, mounting_tasks: Callable[[str], Sequence[str]], read_backup: _BackupReader
    ) -> None:
        self._volumes = volumes
        self._mounting_tasks = mounting_tasks
        self._read_backup = read_backup
        self._permits = FairPermits(defaults.VOLUME_TRANSFERS)
        #: The writes that may still be committed, by their staging directories.
        self._writes: dict[Path, _Write] = {}
        self._discards: set[asyncio.Task[None]] = set()

    async def serve(self, call: calls.RelayCall, client: ClientStream) -> None:
        """Serves one call to read or write a volume, and sends back its result or error.

        After an error, no volume has changed.
        """
        async with answering(client, calls.RelayResult()) as inputs:
            with self._permit(call):
                if call.HasField("volume_read"):
                    await self._read(call.volume_read, client, inputs, call.client)
                else:
                    await self._write(call.volume_write, client, inputs, call.client)

    def _permit(self, call: calls.RelayCall) -> AbstractContextManager[None]:
        """Returns a context manager that takes one of the node's permits for concurrent volume transfers.

        It raises `RelayFailed` if none is available. The leader fills the volumes of a group one at a time, so they all
        share the permit of the group's first call.
        """
        group_id = call.volume_write.group_id
        if group_id and any(write.group_id == group_id for write in list(self._writes.values())):
            return nullcontext()
        advice = "try again when one has ended, or ask an admin, who can move more volumes together"
        refusal = RelayFailed("RESOURCE_EXHAUSTED", "it has too many volume transfers", advice)
        return self._permits.acquire(call.client, refusal)

    async def _read(self, call: calls.VolumeReadCall, client: ClientStream, inputs: CallerFrames, share: str) -> None:
        # This call may mount the pool, which `identity` needs.
        await asyncio.to_thread(self._volumes.readable, call.name)
        identity = await asyncio.to_thread(self._volumes.identity, call.name)
        volume = await asyncio.to_thread(self._volumes.readable, call.name)

        async def require_intact() -> None:
            if await asyncio.to_thread(self._volumes.identity, call.name) != identity:
                raise VolumeError("the volume was removed or replaced while it was read", "try again")
            # A move would lose whatever a task writes from now on. An export may run while tasks use the volume.
            mounting_tasks = self._mounting_tasks(call.name) if call.exact else ()
            if mounting_tasks:
                raise VolumeInUse(f"{', '.join(mounting_tasks)} has not stopped", "try again")

        directory = await asyncio.to_thread(os.path.realpath, volume.path)
        async with _start(Pack(directory, call.exact), share) as helper:
            report = await _next_report(helper, client)
            report.labels.update(volume.labels)
            report.is_empty = await asyncio.to_thread(self._volumes.is_empty, call.name)
            await client.send(calls.RelayOutput(volume=report))
            with helper.without_deadline():  # The other volumes of a group may be copied first.
                await inputs.next("proceed")
            await require_intact()
            helper.send(Proceed())
            async with first_error_group() as group:
                packing = group.create_task(_outcome(_next_report(helper, client)), name="volume-pack")
                # Withhold the archive's last bytes until the checks have passed, so that a failed archive lacks its end
                # marker.
                tail = b""
                while data := await helper.read(defaults.RELAY_CHUNK_BYTES - len(tail)):
                    unsent = tail + data
                    ready = unsent[:-_END_MARKER_BYTES]
                    tail = unsent[-_END_MARKER_BYTES:]
                    await client.send(calls.RelayOutput(data=ready))
            await require_intact()
            packed = packing.result()
            if isinstance(packed, RelayFailed):
                raise packed
            await client.send(calls.RelayOutput(data=tail))
            await client.send(calls.RelayOutput(volume=packed))
            if call.exact:
                report = await _next_report(helper, client)
                await require_intact()
                await client.send(calls.RelayOutput(volume=report))

    async def _write(self, call: calls.VolumeWriteCall, client: ClientStream, inputs: CallerFrames, share: str) -> None:
        is_empty = await asyncio.to_thread(self._volumes.is_empty, call.name)
        staged = await asyncio.to_thread(
            self._volumes.stage, call.name, as_subvolume=call.as_subvolume, from_snapshot=call.snapshot_id
        )
        write = _Write(StagedData(call.name, staged, call.labels, call.replace, call.keep_as), call.group_id)
        self._writes[staged] = write
        try:
            await asyncio.to_thread(self._require_room, call, staged)
            directory = await asyncio.to_thread(staged.resolve)
            ready = calls.RelayOutput(volume=calls.VolumeReport(is_empty=is_empty))
            if call.snapshot_id:
                await client.send(ready)
                await inputs.next("end_of_data")
                await client.send(calls.RelayOutput(volume=calls.VolumeReport()))
                await inputs.next("proceed")
            elif call.HasField("backup"):
                await client.send(ready)
                await self._restore(call, directory, client, inputs)
            else:
                can_grow = call.as_subvolume and self._volumes.pool.is_loopback_image()
                request = Unpack(str(directory), call.exact, can_grow)
                async with _start(request, share) as helper, first_error_group() as group:
                    # Report readiness only once the helper has started, because a move then stops the tasks that mount
                    # the volume.
                    await client.send(ready)
                    group.create_task(_feed(inputs, helper), name="volume-unpack")
                    await client.send(calls.RelayOutput(volume=await _next_report(helper, client)))
            if not write.is_committed:
                await self._commit(write, call.group_size)
        finally:
            self._writes.pop(staged, None)
            # After a commit, this removes the previous data. It runs in the background, and not in the threads that
            # tasks need.
            discard = asyncio.create_task(run_for_client(share, lambda: self._volumes.discard(staged)))
            self._discards.add(discard)
            discard.add_done_callback(self._discards.discard)

    def _require_room(self, call: calls.VolumeWriteCall, staged: Path) -> None:
        if call.snapshot_id:
            return  # A writable snapshot needs no room, because it shares its blocks with the original snapshot.
        if call.as_subvolume:
            self._volumes.pool.require_room(call.needed_bytes)
        else:
            require_space(staged, call.needed_bytes)

    async def _commit(self, first: _Write, group_size: int) -> None:
        """Atomically replaces the volume of the write `first`, and the other volumes of its group, with their new data.

        The leader sends `proceed` only once all `group_size` volumes are staged, so a missing one means that its call
        was interrupted.
        """
        group = {first.data.name: first}
        if first.group_id:
            group |= {each.data.name: each for each in list(self._writes.values()) if each.group_id == first.group_id}
        if len(group) < group_size:
            raise VolumeError("the restore of another volume of the group was interrupted", "try again")

        def begin_commit(name: str) -> Sequence[str]:
            """Invalidates all other pending writes to a volume, and returns the tasks that mount the volume.

            It raises `VolumeError` if another write has invalidated this one. It runs under the store's lock, so that a
            former leader's write cannot overwrite a later one.
            """
            if group[name].data.path not in self._writes:
                raise VolumeError("another import or move has replaced the volume meanwhile", "try again")
            for path, other in list(self._writes.items()):
                if other.data.name == name:
                    self._writes.pop(path, None)
            return self._mounting_tasks(name)

        await asyncio.to_thread(
            self._volumes.commit, [each.data for each in group.values()], mounting_tasks=begin_commit
        )
        for write in group.values():
            write.is_committed = True

    async def _restore(
        self, call: calls.VolumeWriteCall, staged: Path, client: ClientStream, inputs: CallerFrames
    ) -> None:
        """Fills the staging directory from a backup, reports the result, and waits for the caller's `proceed`."""
        await inputs.next("end_of_data")
        progress = calls.Progress(phase=calls.Progress.PHASE_RESTORING, total_bytes=call.needed_bytes)
        report = await run_with_progress(self._read_backup(call.backup, staged, progress), progress, client, inputs)
        await client.send(calls.RelayOutput(volume=report))
        await inputs.next("proceed")


async def _feed(inputs: CallerFrames, helper: Helper) -> None:
    """Writes the archive in the caller's data frames to the helper's input, and waits for the caller's `proceed`."""
    with suppress(BrokenPipeError, ConnectionResetError):  # If the helper has exited, it reports the reason itself.
        while True:
            frame = await inputs.next("data", "end_of_data")
            if frame.end_of_data:
                break
            await helper.write(frame.data)
        helper.close_input()
        await inputs.next("proceed")


async def _outcome(report: Awaitable[calls.VolumeReport]) -> calls.VolumeReport | RelayFailed:
    """Awaits the archive helper's report, and returns either the report or the `RelayFailed` that it raised.

    Raising the error inside the task group would cancel a write to the caller, and with it the gRPC stream.
    """
    try:
        return await report
    except RelayFailed as error:
        return error
