"""Finds the volumes that share one standby, and records that standby."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

from orch_manager.state.volumes.copies import copy_on, lost_copies, node_name, usable_copies
from orch_manager.state.volumes.protection import policies_of
from orch_manager.store.schema import copy_of
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import Transaction
from orch_manager.volumes.backups.groups import are_current, mounted_together
from orch_proto.backups_pb2 import LastingFailure
from orch_proto.objects_pb2 import VolumeCopy, VolumeStandby
from orch_rpc.errors import FailedPrecondition


@dataclass(frozen=True, slots=True)
class StandbyGroup:
    """Copies on one node that get one snapshot."""

    #: The node has been removed if the copies are lost.
    node_id: str
    #: The generation of each volume's copy, in the order of the names.
    generations: dict[str, int]
    #: The shortest period of the volumes. 0 if none has `standby`.
    period_ms: int
    #: It has no snapshot unless all volumes have the same one, which they lack just after a deploy has joined them.
    standby: VolumeStandby

    @property
    def volumes(self) -> tuple[str, ...]:
        """The names, sorted."""
        return tuple(self.generations)

    def is_current(self, reader: StoreReader) -> bool:
        """Returns whether the copies still have the volumes' data, and no transfer is replacing them."""
        return are_current(reader, self.node_id, self.generations)


def group_of(reader: StoreReader, volume: str) -> StandbyGroup:
    """Returns the group of a volume's current copy, or else of its lost one.

    Raises:
        FailedPrecondition: the volume has no `standby`, no data, or several current copies.
    """
    what = f"volume {volume} has no standby"
    copies = _copies_with_data(reader, volume)
    if not copies:
        raise FailedPrecondition(what, "no node has data in a volume with this name", "see orch volume ls")
    if not policies_of(reader, volume).standby_ms:
        advice = "add `x-orch: {standby: 1m}` to the volume in its stack file, and deploy that"
        raise FailedPrecondition(what, "its definition does not ask for one", advice)
    if len(copies) > 1:
        nodes = ", ".join(sorted(node_name(reader, copy.node_id) for copy in copies))
        advice = f"keep one, and remove the others: orch volume rm --node NODE {volume}"
        raise FailedPrecondition(what, f"it has separate copies on {nodes}", advice)
    return group_of_copies(reader, mounted_together(reader, copies[0], partial(_member_copies, reader)))


def group_of_copies(reader: StoreReader, copies: Sequence[VolumeCopy]) -> StandbyGroup:
    """Returns some copies of one node as a group, whatever their policies are."""
    periods = (policies_of(reader, copy.volume).standby_ms for copy in copies)
    standby = VolumeStandby()
    if len({(copy.standby.node_id, copy.standby.snapshot_id) for copy in copies}) == 1:
        standby.CopyFrom(copies[0].standby)
    generations = dict(sorted((copy.volume, copy.generation) for copy in copies))
    return StandbyGroup(copies[0].node_id, generations, min(filter(None, periods), default=0), standby)


def record_standby(transaction: Transaction, group: StandbyGroup, standby: VolumeStandby) -> None:
    """Records a snapshot that has arrived.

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


def record_failure(transaction: Transaction, group: StandbyGroup, failure: LastingFailure) -> None:
    """Records why an attempt has failed, unless the copies are locked or replaced.

    The last snapshot stays on record.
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


def _member_copies(reader: StoreReader, volume: str) -> list[VolumeCopy]:
    return _copies_with_data(reader, volume) if policies_of(reader, volume).standby_ms else []
