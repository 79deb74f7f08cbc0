"""Finds the volumes that share one standby, and stores the result of sending their snapshot."""

from typing import Final

from orch_manager.state.volumes.copies import copy_on, lost_copies, node_name, usable_copies
from orch_manager.state.volumes.protection import policies_of
from orch_manager.store.schema import copy_of
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import Transaction
from orch_manager.volumes.groups import VolumeGroup, volume_group
from orch_proto.backups_pb2 import LastingFailure
from orch_proto.objects_pb2 import VolumeCopy, VolumeStandby
from orch_rpc.errors import FailedPrecondition

ADD_STANDBY_ADVICE: Final = "add `x-orch: {standby: 1m}` to the volume in its stack file, and deploy that"


def group_of(reader: StoreReader, volume: str) -> VolumeGroup:
    """Returns the members of a volume's group that have a `standby` policy, as their current or else lost copies.

    Raises:
        FailedPrecondition: the volume has no `standby`, no data, or several current copies.
    """
    what = f"volume {volume} has no standby"
    copies = _copies_with_data(reader, volume)
    if not copies:
        raise FailedPrecondition(what, "no node has data in a volume with this name", "see orch volume ls")
    if not policies_of(reader, volume).standby_ms:
        raise FailedPrecondition(what, "its definition does not ask for one", ADD_STANDBY_ADVICE)
    if len(copies) > 1:
        nodes = ", ".join(sorted(node_name(reader, copy.node_id) for copy in copies))
        advice = f"keep one, and remove the others: orch volume rm --node NODE {volume}"
        raise FailedPrecondition(what, f"it has separate copies on {nodes}", advice)

    def wants_standby(copy: VolumeCopy) -> bool:
        return bool(policies_of(reader, copy.volume).standby_ms) and _copies_with_data(reader, copy.volume) == [copy]

    return volume_group(reader, copies[0], wants_standby)


def record_standby(transaction: Transaction, group: VolumeGroup, standby: VolumeStandby) -> None:
    """Stores a snapshot that has reached the standby's node as the standby of each copy in a group.

    Raises:
        FailedPrecondition: a copy is locked, or has been replaced since the group was read.
    """
    if not group.is_current(transaction):
        what = f"cannot record the standby of {', '.join(group.volumes)}"
        raise FailedPrecondition(what, "its data is being moved or replaced")
    for volume in group.volumes:
        copy = copy_of(copy_on(transaction, volume, group.node_id) or VolumeCopy())
        copy.standby.CopyFrom(standby)
        transaction.update(copy)


def record_failure(transaction: Transaction, group: VolumeGroup, failure: LastingFailure) -> None:
    """Stores why a group's snapshot could not be sent, unless its copies are locked or have been replaced.

    The last good snapshot stays on record.
    """
    if not group.is_current(transaction):
        return
    for stored in filter(None, (copy_on(transaction, volume, group.node_id) for volume in group.volumes)):
        copy = copy_of(stored)
        copy.standby.failure.CopyFrom(failure)
        copy.standby.failure.since_unix_ms = stored.standby.failure.since_unix_ms or transaction.now_unix_ms
        if copy != stored:
            transaction.update(copy)


def _copies_with_data(reader: StoreReader, volume: str) -> list[VolumeCopy]:
    return usable_copies(reader, volume) or lost_copies(reader, volume)
