"""Reconciles the store's records of volume copies with what is on the nodes' disks.

They differ after a host has rejoined as a new node, after a restore of the managers, and after `docker volume create`
or `rm` on a worker. A copy that has vanished for no known reason stays on record, so that no task starts without its
data.
"""

import asyncio
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from functools import partial
from itertools import batched
from typing import Final

from orch_manager.dispatcher.calls import NodeCallClient
from orch_manager.dispatcher.node_liveness import SessionRegistry
from orch_manager.errors import translate_errors
from orch_manager.state.volumes import copies as volume_copies
from orch_manager.state.volumes import copy_changes
from orch_manager.state.volumes.copies import CURRENT, OUT_OF_USE, REPLACED, UNUSED, known_state
from orch_manager.store.store import Store
from orch_manager.store.transaction import Transaction
from orch_manager.store.watch import Resync
from orch_manager.volumes.backups.records import record_removal
from orch_manager.volumes.standbys.cleaner import SnapshotCleaner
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
_CHANGES_PER_WRITE: Final = 100  # Batches are small, because each change may also change the volume's backup record.
#: The delay before a node that has connected is checked a second time. By then it has usually stopped its forgotten
#: containers and turned their files into volumes.
_SETTLE_S: Final = 60.0


class VolumeInventory:
    """Reconciles the store's records of volume copies with the volumes that the nodes actually have."""

    def __init__(self, registry: SessionRegistry, calls: NodeCallClient, snapshots: SnapshotCleaner) -> None:
        self._registry = registry
        self.snapshots = snapshots
        self._calls = calls
        self._store: Store = registry.store

    async def run(self) -> None:
        """Checks the volumes of nodes in the background, for as long as this manager is the leader.

        A node is checked when it connects and again a minute later. It is also checked when the record changes of a
        copy that is or was stale, diverged or orphaned there.
        """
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
                        if isinstance(event, Resync):  # events were missed, so any node may be affected
                            for node in self._calls.ready_nodes():
                                start(node.id)
                            continue
                        for copy in (event.old, event.new):
                            if isinstance(copy, VolumeCopy) and known_state(copy) in OUT_OF_USE:
                                start(copy.node_id)
            finally:
                self._registry.on_attach = lambda _node_id: None

    async def find(self, names: Collection[str]) -> None:
        """Searches all ready nodes for the named volumes, and records the copies that it finds in the store."""
        await self._calls.paced([partial(self.check, node.id, names=names) for node in self._calls.ready_nodes()])

    async def check(
        self, node_id: str, *, names: Collection[str] = (), is_pruned: Callable[[str], bool] = lambda _name: False
    ) -> None:
        """Lists one node's volumes, and updates the store's records of its copies to match.

        Errors are only logged, because the next check retries.

        Args:
            node_id: the node.
            names: if not empty, only these volumes are newly recorded, even if they have no data.
            is_pruned: returns whether a prune explains why the named volume is missing.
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
        """Tells a node which of its volume copies have been replaced, and which must not be deleted.

        The node notes both on its disk. It can then refuse to use a replaced copy even if the managers are restored to
        an older state. It needs the second note because a worker removes volumes without asking a manager. The notes of
        a copy that has become current again are cleared.
        """
        for volume in listed.volumes:
            await asyncio.sleep(0)  # Yield to the event loop, because a node can list any number of volumes.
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
            # Skip the target of a move, because the note could arrive after the new data and mark that as stale.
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
    """Returns the transaction functions that make the store's records match a node's list of volumes."""
    changes = _differences(before, listed, names, is_pruned)
    writes = [
        partial(_apply, node_id=node_id, changes=batch) for batch in batched(changes, _CHANGES_PER_WRITE, strict=False)
    ]
    # A node may know that a copy was replaced when the managers, restored from a backup, do not.
    notes = {volume.name: volume.stale_below for volume in listed.volumes}
    for name, below in notes.items():
        copy = before.get(name)
        if copy and known_state(copy) == CURRENT and copy.generation < below:
            writes.append(partial(copy_changes.record_replaced, stored=copy, below=below))
    # A node may have swapped in new data for a leader that lost its leadership before it could record the swap.
    for volume in listed.volumes:
        copy = before.get(volume.name)
        if copy and copy.is_subvolume != volume.is_subvolume and not copy.HasField("lock"):
            writes.append(partial(copy_changes.record_form, stored=copy, is_subvolume=volume.is_subvolume))
    return writes


def _differences(
    recorded: dict[str, VolumeCopy], listed: VolumeListResult, names: Collection[str], is_pruned: Callable[[str], bool]
) -> list[LocalVolume | VolumeCopy]:
    """Compares the recorded copies of a node with its list of volumes, and returns the changes to make.

    A `VolumeCopy` in the result is a record to delete, because its copy was removed on purpose. A `LocalVolume` is a
    volume on the node that needs a record.
    """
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
    # Limit the new records, so that a compromised node cannot fill the store.
    return [*gone, *unknown[: max(0, defaults.FOUND_VOLUME_COPIES - len(recorded))]]


def _is_worth_recording(volume: LocalVolume) -> bool:
    is_anonymous = volume.name.startswith(ANONYMOUS_PREFIX) or ANONYMOUS_LABEL in volume.labels
    return not volume.is_empty and not is_anonymous


def _apply(transaction: Transaction, node_id: str, changes: Sequence[LocalVolume | VolumeCopy]) -> None:
    if transaction.get(Node, node_id) is None:
        return
    # A task may have created its volume since the listing, and records the copy itself when it starts.
    tasks = filter(is_on_node, transaction.find(Task, node_id=node_id))
    in_use = {volume for task in tasks for volume in volume_copies.local_volumes(task)}
    for change in changes:
        if isinstance(change, LocalVolume):
            # The node refuses tasks on such a copy, so no task would start and record it.
            is_refused = change.is_kept or change.stale_below
            if is_refused or change.name not in in_use:
                copy_changes.record_found(transaction, node_id, change)
        elif change.volume not in in_use and transaction.get(VolumeCopy, change.id) == change:
            record_removal(transaction, node_id, [change.volume])
