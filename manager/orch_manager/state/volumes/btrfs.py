"""Finds the volume copies that are or should be btrfs subvolumes, and those among them that need attention."""

from collections.abc import Iterable, Iterator

from orch_manager.state.task_states import node_is_up
from orch_manager.state.volumes.backups import volumes_of_records
from orch_manager.state.volumes.copies import CURRENT, LOST, copies_of, is_usable, known_state
from orch_manager.state.volumes.protection import has_standby, policies_of, records_of
from orch_manager.store.tables import StoreReader, cluster_of
from orch_model.backups.recovery_mode import is_in_recovery_mode
from orch_model.nodes import disk_failure
from orch_model.status.standby_problems import lacks_protection
from orch_model.volumes.protection import is_on_btrfs
from orch_proto.control_pb2 import VolumeProtection
from orch_proto.objects_pb2 import Node, Volume, VolumeCopy


def btrfs_copies(reader: StoreReader) -> list[VolumeCopy]:
    """Returns the current and lost volume copies that are on btrfs, or whose volume's policies require btrfs.

    The lookups use indexes, so other volumes add no cost.
    """
    copies = {copy.id: copy for copy in reader.find(VolumeCopy, btrfs=True)}
    for volume in volumes_of_records(reader, *reader.find(Volume, btrfs=True)):
        copies |= {copy.id: copy for copy in copies_of(reader, volume)}
    return [copy for _, copy in sorted(copies.items()) if known_state(copy) in (CURRENT, LOST)]


def needs_conversion(reader: StoreReader, copy: VolumeCopy) -> bool:
    """Returns whether a volume copy must be converted from a plain directory to a btrfs subvolume, or back.

    The volume's policies determine the right form. Only current, confirmed copies are converted.
    """
    if not is_usable(copy) or copy.is_subvolume == is_on_btrfs(policies_of(reader, copy.volume)):
        return False
    if copy.is_subvolume and is_in_recovery_mode(cluster_of(reader)):
        return False  # The cluster was restored from a backup, which may predate the policy that requires btrfs.
    # The volume of a removed stack has no Volume object. It keeps its form, which the next deploy probably wants again.
    return bool(records_of(reader, copy.volume))


def protection_of(reader: StoreReader, copy: VolumeCopy) -> VolumeProtection:
    """Returns a summary of how a volume copy is protected: its standby, its backup, and any pending conversion.

    A standby on a node that has been removed is left out.
    """
    policies = policies_of(reader, copy.volume)
    found = VolumeProtection(copy=copy, standby_ms=policies.standby_ms, has_backup=policies.HasField("backup"))
    found.needs_conversion = needs_conversion(reader, copy)
    if copy.standby.snapshot_id and not has_standby(reader, copy):
        for field in ("node_id", "snapshot_id", "taken_at_unix_ms"):
            found.copy.standby.ClearField(field)
    return found


def troubled_volumes(reader: StoreReader, copies: Iterable[VolumeCopy], now_ms: int) -> Iterator[VolumeProtection]:
    """Yields the protection summary of each copy on a failed disk, and of each given btrfs copy that needs attention.

    Such a copy awaits a conversion, lacks a recent standby, or is on a node that is down while it has or should have a
    standby.
    """
    on_failed_disks = {
        copy.id: copy
        for node in filter(disk_failure, reader.all(Node))
        for copy in reader.find(VolumeCopy, node_id=node.id)
        if known_state(copy) == CURRENT and disk_failure(node, with_pool=copy.is_subvolume)
    }
    yield from (protection_of(reader, copy) for copy in on_failed_disks.values())
    for copy in (each for each in copies if each.id not in on_failed_disks):
        found = protection_of(reader, copy)
        is_out_of_reach = not node_is_up(reader.get(Node, copy.node_id))
        # During an outage, a standby is kept even if the `standby` policy has been removed.
        has_or_needs_standby = found.standby_ms or found.copy.standby.snapshot_id
        if lacks_protection(found, now_ms) or (has_or_needs_standby and is_out_of_reach):
            yield found
