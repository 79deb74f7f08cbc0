"""Changes the records of volume copies, which `copies` explains, when tasks start and volumes move or are restored.

The functions take a transaction, so a copy changes in the same write as the event that causes the change.
"""

from collections.abc import Iterable

from orch_manager.state import task_states
from orch_manager.state.volumes.copies import (
    CURRENT,
    DIVERGED,
    LOST,
    ORPHANED,
    OUT_OF_USE,
    REPLACED,
    STALE,
    UNUSED,
    copies_of,
    copy_id,
    copy_on,
    has_current_copy,
    is_replica,
    known_state,
    lost_copies,
    named_volumes,
    node_name,
    successors_of,
)
from orch_manager.store.schema import copy_of
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import Transaction
from orch_proto.node_pb2 import LocalVolume
from orch_proto.objects_pb2 import Service, Task, VolumeCopy, VolumeLock
from orch_rpc.errors import FailedPrecondition

# ---- what tasks and users do -------------------------------------------------------------------------


def record_starts(transaction: Transaction, tasks: Iterable[Task]) -> None:
    """Records that tasks have started with their nodes' volume copies, which makes those copies current.

    Each copy is also assigned to its task's replica. A record that is already up to date is not written again.
    """
    edits: dict[str, VolumeCopy] = {}
    for task in tasks:
        for volume in named_volumes(task):
            key = copy_id(volume, task.node_id)
            if key not in edits:
                edits[key] = _editable(transaction, volume, task.node_id)
            copy = edits[key]
            # A node that was unreachable can report a start long after the task was replaced.
            if copy.state in OUT_OF_USE:
                continue
            if copy.state == UNUSED:
                copy.is_shared = not is_replica(task)
                copy.is_subvolume = volume in task.status.subvolumes
            copy.state = CURRENT
            copy.is_unconfirmed = False
            if is_replica(task) and task.slot not in _slots(copy, task.service_name):
                _add_replica(transaction, copy, task, edits)
    for copy in edits.values():
        transaction.save(copy)


def _add_replica(transaction: Transaction, copy: VolumeCopy, task: Task, edits: dict[str, VolumeCopy]) -> None:
    """Assigns a volume copy to a task's slot, and removes that slot from the copy that it used before."""
    name = task.service_name
    if task.slot:  # The replicas of a global service all have slot 0, and each keeps its own copy.
        for stored in transaction.find(VolumeCopy, volume=copy.volume, service_name=name):
            if task.slot not in _slots(stored, name):
                continue
            if not task_states.should_run(task):
                return  # A late report from a replaced task must not take the slot from another copy.
            _remove_replica(edits.setdefault(stored.id, copy_of(stored)), task)
    if not _slots(copy, name):
        for entry in list(copy.replicas):
            if not transaction.find(Service, name=entry.service_name):
                copy.replicas.remove(entry)  # The new service takes the copy over from a removed service.
    _add_slots(copy, name, [task.slot])


def _remove_replica(copy: VolumeCopy, task: Task) -> None:
    if copy.state == ORPHANED:
        copy.ClearField("replicas")  # The copy is now out of date for every service that shared it.
    for entry in list(copy.replicas):
        if entry.service_name == task.service_name and task.slot in entry.slots:
            entry.slots.remove(task.slot)
        if not entry.slots:
            copy.replicas.remove(entry)


def record_created(
    transaction: Transaction, volume: str, node_id: str, *, has_data: bool, is_subvolume: bool = False
) -> None:
    """Records a volume copy that a user has created on a node.

    With `has_data`, the copy becomes current, unless another current copy has replaced it or the volume has a lost
    copy.
    """
    copy = _editable(transaction, volume, node_id)
    state = known_state(copy)
    if state == UNUSED:
        copy.is_subvolume = is_subvolume
    if has_data:
        copy.is_unconfirmed = False
    has_successor = state in REPLACED and has_current_copy(transaction, volume)
    if has_data and state != CURRENT and not has_successor and not lost_copies(transaction, volume):
        if state in REPLACED:
            copy.generation = max(copy.generation + 1, copy.stale_below)
        copy.state = CURRENT
        copy.is_shared = not copy.replicas
    transaction.save(copy)


def record_found(transaction: Transaction, node_id: str, found: LocalVolume) -> None:
    """Records a volume copy that a node has found on its disk, unless the copy is already in use or locked.

    A copy with data becomes current only if it displaces no recorded copy. Otherwise it is orphaned or diverged.
    """
    copy = _editable(transaction, found.name, node_id)
    locked = (other for other in copies_of(transaction, found.name) if other.HasField("lock"))
    if copy.state != UNUSED or any(node_id in (other.node_id, other.lock.target_node_id) for other in locked):
        return
    if transaction.get(VolumeCopy, copy.id) is None:
        copy.is_unconfirmed = True
    copy.is_subvolume = found.is_subvolume
    successors = successors_of(transaction, found.name)
    if found.stale_below:
        copy.state = DIVERGED
        copy.generation = found.stale_below - 1
    elif found.is_kept and any(other.generation for other in successors):
        # An import or a move has replaced this copy, but its host was removed before it could be told.
        copy.state = DIVERGED
    elif not found.is_empty:
        copy.state = ORPHANED if successors else CURRENT
        copy.is_shared = True
    transaction.save(copy)


def record_replaced(transaction: Transaction, stored: VolumeCopy, below: int) -> None:
    """Records a node's report that a volume copy, which is current on record, has been replaced.

    `below` is the node's `stale_below`. Nothing is written if the record has changed since `stored` was read.
    """
    if transaction.get(VolumeCopy, stored.id) == stored:
        copy = copy_of(stored)
        copy.stale_below = below
        transaction.update(copy)


def record_form(transaction: Transaction, stored: VolumeCopy, *, is_subvolume: bool) -> None:
    """Records whether a volume copy is a btrfs subvolume, and clears any failure of its conversion.

    Nothing is written if the record has changed since `stored` was read.
    """
    if transaction.get(VolumeCopy, stored.id) == stored:
        copy = copy_of(stored)
        copy.is_subvolume = is_subvolume
        copy.ClearField("conversion_failure")
        transaction.save(copy)


def forget(transaction: Transaction, node_id: str, volumes: Iterable[str]) -> None:
    """Deletes the records of a node's copies of the given volumes, which the node no longer has."""
    for volume in volumes:
        if copy := copy_on(transaction, volume, node_id):
            transaction.delete(VolumeCopy, copy.id)


def pass_on(transaction: Transaction, old_node_id: str, new_node_id: str) -> None:
    """Transfers the records of a node's volume copies and standbys to the new node ID of the same, rejoined host.

    If the new node turns out to lack a copy, it rejects the tasks that mount the volume.
    """
    for stored in transaction.find(VolumeCopy, node_id=old_node_id):
        copy = copy_of(stored)
        copy.id, copy.node_id = copy_id(copy.volume, new_node_id), new_node_id
        copy.ClearField("lock")
        copy.is_leased = False  # This stays false until the new node has reported its fences.
        transaction.delete(VolumeCopy, stored.id)
        transaction.create(copy)
    for stored in transaction.find(VolumeCopy, btrfs=True):
        if stored.standby.node_id == old_node_id:
            copy = copy_of(stored)
            copy.standby.node_id = new_node_id
            transaction.update(copy)


def as_lost(copy: VolumeCopy, node_name: str) -> VolumeCopy:
    """Returns a volume copy's record marked as lost, for when its node is removed from the cluster.

    The record keeps its replicas, so that a restored copy can inherit them.
    """
    lost = copy_of(copy)
    lost.state = LOST
    lost.node_name = node_name
    lost.ClearField("lock")
    lost.ClearField("stale_below")
    return lost


def inherit_anonymous_use(successor: VolumeCopy, old: VolumeCopy) -> None:
    """Makes a copy take over the path of an anonymous volume from the copy that it replaces, and who keeps it."""
    if old.anonymous_path:
        successor.anonymous_path = old.anonymous_path
        successor.kept_for[:] = old.kept_for
        successor.left_by.CopyFrom(old.left_by)


def _end_loss(transaction: Transaction, successor: VolumeCopy) -> None:
    """Deletes the records of a volume's lost copies, now that `successor` has the volume's data.

    If only one copy was lost, the successor inherits its replicas.
    """
    lost = lost_copies(transaction, successor.volume)
    if len(lost) == 1:
        successor.is_shared = lost[0].is_shared
        inherit_anonymous_use(successor, lost[0])
        for entry in lost[0].replicas:
            _add_slots(successor, entry.service_name, entry.slots)
    for copy in lost:
        transaction.delete(VolumeCopy, copy.id)


def predecessors_after_loss(reader: StoreReader, lost: VolumeCopy) -> list[VolumeCopy]:
    """Returns a volume's stale copies marked as diverged, for the caller to store when the copy `lost` is lost.

    Diverged copies are never deleted automatically, and the stale copies may be all that is left of the data. The
    result is empty if the lost copy was itself stale or unused.
    """
    if lost.state in (STALE, UNUSED):
        return []
    copies = [copy_of(copy) for copy in copies_of(reader, lost.volume) if copy.state == STALE]
    for copy in copies:
        copy.state = DIVERGED
    return copies


def without_service(copy: VolumeCopy, service_name: str) -> VolumeCopy:
    """Returns a volume copy's record without the replicas of a service that has been removed.

    The copy's first service is kept even then, so that a later deploy of that service finds its data again.
    """
    edited = copy_of(copy)
    for entry in edited.replicas[1:]:
        if entry.service_name == service_name:
            edited.replicas.remove(entry)
    return edited


# ---- moves and restores ------------------------------------------------------------------------------


def lock(transaction: Transaction, volume: str, node_id: str, wanted: VolumeLock) -> None:
    """Locks a node's copy of a volume for a move or an import, or renews the operation's lock.

    While the lock lasts, no task that mounts the volume is assigned to this node or to the move's target. If the node
    has no copy, an unused copy is recorded, so that an import has something to lock.

    Raises:
        FailedPrecondition: another operation has locked this copy or the target's copy, or moves a copy to either node.
    """
    nodes = {node_id, wanted.target_node_id} - {""}
    for other in copies_of(transaction, volume):
        is_foreign = other.HasField("lock") and other.lock.operation_id != wanted.operation_id
        if is_foreign and not nodes.isdisjoint((other.node_id, other.lock.target_node_id)):
            why = f"its copy on {node_name(transaction, other.node_id)} is being moved or restored"
            raise FailedPrecondition(f"cannot use the volume {volume}", why, "try again when that has finished")
    copy = _editable(transaction, volume, node_id)
    copy.lock.CopyFrom(wanted)
    transaction.save(copy)


def release(transaction: Transaction, volume: str, node_id: str, operation_id: str) -> None:
    """Releases an operation's lock on a node's volume copy. Does nothing if that operation does not have the lock."""
    copy = _editable(transaction, volume, node_id)
    if copy.HasField("lock") and copy.lock.operation_id == operation_id:
        copy.ClearField("lock")
        transaction.save(copy)


def record_restored(
    transaction: Transaction,
    volume: str,
    node_id: str,
    *,
    replaces: Iterable[str] = (),
    is_contained: bool = False,
    is_subvolume: bool | None = None,
) -> None:
    """Makes a node's volume copy the current one after it has received data from elsewhere, as in a move or import.

    The locks on the copies involved are released, and the records of the volume's lost copies are deleted.

    Args:
        transaction: the transaction to write to.
        volume: the volume's name.
        node_id: the node that has the new data. Replicas that its copy already had stay with it.
        replaces: the IDs of the nodes whose copies go out of use. The new copy inherits their replicas.
        is_contained: whether the new copy has all data of the replaced copies, which then become stale rather than
            diverged.
        is_subvolume: whether the new data is a btrfs subvolume. None keeps the recorded value.
    """
    new = _editable(transaction, volume, node_id)
    stored = (copy_on(transaction, volume, other) for other in replaces if other != node_id)
    replaced = [copy_of(old) for old in stored if old is not None and old.state != LOST]
    if new.state != CURRENT:
        new.is_shared = not replaced or any(old.is_shared for old in replaced)
    new.state = CURRENT
    new.is_unconfirmed = False
    new.generation = max(new.generation + 1, new.stale_below)
    if is_subvolume is not None:
        new.is_subvolume = is_subvolume
    new.ClearField("lock")
    new.ClearField("standby")
    new.ClearField("conversion_failure")
    for old in replaced:
        inherit_anonymous_use(new, old)
        old.ClearField("anonymous_path")
        old.ClearField("kept_for")
        for entry in old.replicas:
            _add_slots(new, entry.service_name, entry.slots)
        old.state = STALE if is_contained else DIVERGED
        old.ClearField("replicas")
        old.ClearField("lock")
        old.ClearField("standby")
        transaction.save(old)
    _end_loss(transaction, new)
    transaction.save(new)


def new_copy(volume: str, node_id: str) -> VolumeCopy:
    """Returns a new, unstored record for a node's copy of a volume, in the state UNUSED."""
    return VolumeCopy(id=copy_id(volume, node_id), volume=volume, node_id=node_id, state=UNUSED)


def _editable(reader: StoreReader, volume: str, node_id: str) -> VolumeCopy:
    stored = copy_on(reader, volume, node_id)
    return new_copy(volume, node_id) if stored is None else copy_of(stored)


def _slots(copy: VolumeCopy, service_name: str) -> list[int]:
    return next((list(entry.slots) for entry in copy.replicas if entry.service_name == service_name), [])


def _add_slots(copy: VolumeCopy, service_name: str, slots: Iterable[int]) -> None:
    found = next((entry for entry in copy.replicas if entry.service_name == service_name), None)
    entry = copy.replicas.add(service_name=service_name) if found is None else found
    entry.slots.extend(sorted(set(slots).difference(entry.slots)))
