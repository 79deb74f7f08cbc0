"""Compares the record of copies with what is on the nodes' disks.

They differ after a host has rejoined as a new node, after a restore of the managers, and after `docker volume create`
or `rm` on a worker. A copy that has vanished for no known reason stays on record, so that no task starts without it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from orch_manager.backups.records import record_removal
from orch_manager.dispatcher.calls import NodeCallClient
from orch_manager.dispatcher.node_liveness import SessionRegistry
from orch_manager.errors import translate_errors
from orch_manager.standbys.cleaner import SnapshotCleaner
from orch_manager.state import volume_copies
from orch_manager.state.volume_copies import CURRENT, OUT_OF_USE, REPLACED, UNUSED, known_state
from orch_manager.store.store import Store
from orch_manager.store.transaction import Transaction
from orch_manager.store.watch import Resync
from orch_model.services.task_counts import is_on_node
from orch_model.volumes.copies import must_keep
from orch_model.volumes.drivers import ANONYMOUS_LABEL, ANONYMOUS_PREFIX
from orch_proto import defaults
from orch_proto.node_pb2 import LocalVolume, NodeCall, VolumeListCall, VolumeListResult, VolumeMarkStaleCall
from orch_proto.objects_pb2 import Node, Task, VolumeCopy
from orch_rpc.errors import OrchError
from orch_support import loggers
from orch_support.cancellation import TaskGroup

_log = loggers.get("volumes")
_CHANGES_PER_WRITE: Final = 100  # each may also change the record of its backups
#: By then, a node that has attached has usually stopped its forgotten containers and turned their files into volumes.
_SETTLE_S: Final = 60.0


class VolumeInventory:
    """Keeps the record of copies and the nodes in step."""

    def __init__(self, registry: SessionRegistry, calls: NodeCallClient, snapshots: SnapshotCleaner) -> None:
        self._registry = registry
        self.snapshots = snapshots
        self._calls = calls
        self._store: Store = registry.store

    async def run(self) -> None:
        """Checks each node that attaches, or whose copy is or was out of use. Runs while this manager leads."""
        async with TaskGroup() as group:
            due: set[str] = set()
            settling: set[str] = set()

            async def check(node_id: str) -> None:
                due.discard(node_id)
                await self.check(node_id)

            def start(node_id: str) -> None:
                if node_id not in due:
                    due.add(node_id)
                    group.create_task(self._calls.paced([partial(check, node_id)]), name="volume-inventory")

            async def start_later(node_id: str) -> None:
                await asyncio.sleep(_SETTLE_S)
                settling.discard(node_id)
                start(node_id)

            def on_attach(node_id: str) -> None:
                start(node_id)
                if node_id not in settling:
                    settling.add(node_id)
                    group.create_task(start_later(node_id), name="volume-inventory")

            self._registry.on_attach = on_attach
            try:
                with self._store.watch(VolumeCopy) as watch:
                    async for event in watch:
                        if isinstance(event, Resync):
                            continue
                        for copy in (event.old, event.new):
                            if isinstance(copy, VolumeCopy) and known_state(copy) in OUT_OF_USE:
                                start(copy.node_id)
            finally:
                self._registry.on_attach = lambda _node_id: None

    async def find(self, names: Collection[str]) -> None:
        """Records the copies of these volumes that any node has."""
        await self._calls.paced([partial(self.check, node.id, names=names) for node in self._calls.ready_nodes()])

    async def check(
        self, node_id: str, *, names: Collection[str] = (), is_pruned: Callable[[str], bool] = lambda _name: False
    ) -> None:
        """Updates the record from one node's disk. A failure is logged, and the next check makes up for it.

        Args:
            node_id: the node.
            names: only record these volumes, even if they are empty.
            is_pruned: returns whether a prune explains that a volume is missing.
        """
        before = {copy.volume: copy for copy in self._store.find(VolumeCopy, node_id=node_id)}
        try:
            result = await self._calls.ask(node_id, NodeCall(volume_list=VolumeListCall()))
            if not result.HasField("volume_list"):
                return
            listed = result.volume_list
            self.snapshots.note_listed(node_id, listed.with_snapshots)
            await self._update_notes(node_id, listed)
            compare = partial(_writes, node_id, before, listed, names, is_pruned)
            for write in await self._store.read_in_thread(node_id, compare):
                with translate_errors("cannot record the volumes of a node"):
                    await self._store.update(write, reason="volume inventory")
        except OrchError as error:
            _log.debug("volume.inventory_failed", node=node_id, error=error)

    async def _update_notes(self, node_id: str, listed: VolumeListResult) -> None:
        """Has a node note its replaced copies, so that it refuses them even to managers with an older state.

        It also notes those that must be kept, because a worker removes volumes without asking a manager. The notes of
        a copy that has become current again are cleared.
        """
        for volume in listed.volumes:
            await asyncio.sleep(0)  # a node decides how many there are
            copy = volume_copies.copy_on(self._store, volume.name, node_id) or VolumeCopy(volume=volume.name)
            if not copy.id and not volume.is_kept:
                continue
            is_noted = copy.generation < volume.stale_below
            below = volume.stale_below
            if copy.state in REPLACED and not is_noted:
                below = copy.generation + 1
            elif copy.state == CURRENT and not is_noted:
                below = 0
            is_kept = must_keep(volume_copies.actual_state(self._store, node_id, volume))
            if (below, is_kept) == (volume.stale_below, volume.is_kept):
                continue
            # The note for the target of a move could arrive after the new data.
            if any(other.lock.target_node_id == node_id for other in volume_copies.copies_of(self._store, copy.volume)):
                continue
            call = VolumeMarkStaleCall(name=volume.name, below=below, is_kept=is_kept)
            with suppress(OrchError):
                await self._calls.ask(node_id, NodeCall(volume_mark_stale=call))


def _writes(
    node_id: str,
    before: dict[str, VolumeCopy],
    listed: VolumeListResult,
    names: Collection[str],
    is_pruned: Callable[[str], bool],
) -> Sequence[Callable[[Transaction], None]]:
    """Returns the writes that bring the record in step with a node's listing."""
    changes = _differences(before, listed, names, is_pruned)
    writes = [
        partial(_apply, node_id=node_id, changes=changes[first : first + _CHANGES_PER_WRITE])
        for first in range(0, len(changes), _CHANGES_PER_WRITE)
    ]
    # A node may know that a copy was replaced when the managers, restored from a backup, do not.
    notes = {volume.name: volume.stale_below for volume in listed.volumes}
    for name, below in notes.items():
        copy = before.get(name)
        if copy and known_state(copy) == CURRENT and copy.generation < below:
            writes.append(partial(volume_copies.record_replaced, stored=copy, below=below))
    # A node may have swapped in new data for a leader that was replaced before it could record that.
    for volume in listed.volumes:
        copy = before.get(volume.name)
        if copy and copy.is_subvolume != volume.is_subvolume and not copy.HasField("lock"):
            writes.append(partial(volume_copies.record_form, stored=copy, is_subvolume=volume.is_subvolume))
    return writes


def _differences(
    recorded: dict[str, VolumeCopy], listed: VolumeListResult, names: Collection[str], is_pruned: Callable[[str], bool]
) -> list[LocalVolume | VolumeCopy]:
    """Returns the records whose copies were removed on purpose, and the volumes whose data has no record."""
    present = {volume.name for volume in listed.volumes}
    removed = set(listed.removed)
    gone = []
    for name, copy in recorded.items():
        if name in present or copy.HasField("lock"):
            continue
        is_explained = name in removed or copy.state == UNUSED or is_pruned(name)
        if is_explained:
            gone.append(copy)
    unknown = []
    for volume in listed.volumes:
        record = recorded.get(volume.name)
        is_unrecorded = record is None or (record.state == UNUSED and not volume.is_empty)
        is_wanted = volume.name in names if names else _is_worth_recording(volume)
        if is_unrecorded and is_wanted:
            unknown.append(volume)
    # A node must not be able to fill the store.
    return [*gone, *unknown[: max(0, defaults.FOUND_VOLUME_COPIES - len(recorded))]]


def _is_worth_recording(volume: LocalVolume) -> bool:
    is_anonymous = volume.name.startswith(ANONYMOUS_PREFIX) or ANONYMOUS_LABEL in volume.labels
    return not volume.is_empty and not is_anonymous


def _apply(transaction: Transaction, node_id: str, changes: list[LocalVolume | VolumeCopy]) -> None:
    if transaction.get(Node, node_id) is None:
        return
    # A task may have created its volume since the listing, and records the copy itself when it starts.
    tasks = filter(is_on_node, transaction.find(Task, node_id=node_id))
    in_use = {volume for task in tasks for volume in volume_copies.local_volumes(task)}
    for change in changes:
        if isinstance(change, LocalVolume):
            is_refused = change.is_kept or change.stale_below  # so no such task starts
            if is_refused or change.name not in in_use:
                volume_copies.record_found(transaction, node_id, change)
        elif change.volume not in in_use and transaction.get(VolumeCopy, change.id) == change:
            record_removal(transaction, node_id, [change.volume])
