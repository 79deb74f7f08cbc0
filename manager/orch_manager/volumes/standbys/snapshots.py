"""Names snapshots, and decides which of them may be deleted."""

import re
from collections.abc import Iterable
from typing import Final, NamedTuple

from orch_manager.state.task_states import node_is_up
from orch_manager.state.volumes.copies import REPLACED, copies_of, copy_on, usable_copies
from orch_manager.state.volumes.protection import policies_of
from orch_manager.store.tables import StoreReader, cluster_of
from orch_model.backups.recovery_mode import is_in_recovery_mode
from orch_proto.objects_pb2 import Node, VolumeCopy

_ID: Final = re.compile(r"(\d{13})-[0-9a-z]{1,8}-([0-9A-Za-z_-]{1,40})")


class Origin(NamedTuple):
    """When and where a snapshot was taken."""

    taken_at_unix_ms: int
    node_id: str


def new_snapshot_id(origin: Origin, unique: str) -> str:
    """Returns a snapshot ID that contains the origin, and sorts by time. `unique` is a new object ID."""
    return f"{origin.taken_at_unix_ms:013d}-{re.sub('[^0-9a-z]', '', unique)[-8:]}-{origin.node_id}"


def origin_of(snapshot_id: str) -> Origin | None:
    """Parses a snapshot ID. Returns None if it does not come from `new_snapshot_id`."""
    match = _ID.fullmatch(snapshot_id)
    return Origin(int(match[1]), match[2]) if match else None


def outdated(reader: StoreReader, volume: str, node_id: str, snapshot_ids: Iterable[str]) -> list[str]:
    """Returns the snapshots on a node whose data the volume's current copy has replaced, except the standby's."""
    current = usable_copies(reader, volume)
    if len(current) != 1:
        return []
    recorded = {copy.standby.snapshot_id for copy in copies_of(reader, volume)}
    origins = {each: origin for each in snapshot_ids if each not in recorded and (origin := origin_of(each))}
    is_at_home = node_id == current[0].node_id
    return [each for each, origin in origins.items() if is_at_home or _is_accounted_for(reader, current[0], origin)]


def unneeded(reader: StoreReader, volume: str, node_id: str, snapshot_ids: Iterable[str]) -> list[str]:
    """Returns the snapshots on a node that may be deleted now.

    A snapshot that is newer than the recorded standby is kept. Its record may be about to be written, or may have been
    lost when the managers were restored from a backup.
    """
    if not is_safe_without_old_snapshots(reader, volume):
        return []
    standby = usable_copies(reader, volume)[0].standby
    old = outdated(reader, volume, node_id, snapshot_ids)
    return [each for each in old if not standby.snapshot_id or each < standby.snapshot_id]


def is_safe_without_old_snapshots(reader: StoreReader, volume: str) -> bool:
    """Returns whether a volume's current copy, and its standby if it needs one, are on nodes that are up."""
    copies = usable_copies(reader, volume)
    if len(copies) != 1 or copies[0].HasField("lock") or not _is_present(reader, copies[0].node_id):
        return False
    if policies_of(reader, volume).standby_ms or copies[0].standby.snapshot_id:
        return _is_present(reader, copies[0].standby.node_id)
    return not is_in_recovery_mode(cluster_of(reader))  # a restored state may be older than the key


def _is_accounted_for(reader: StoreReader, current: VolumeCopy, origin: Origin) -> bool:
    """Returns whether the store knows what became of the copy from which a snapshot was taken.

    Managers that were restored from a backup may not know of a later failover. If the node that took over is gone too,
    its snapshots are all that is left of the newest data.
    """
    if _is_present(reader, origin.node_id) or origin.taken_at_unix_ms <= current.meta.created_at_unix_ms:
        return True
    old = copy_on(reader, current.volume, origin.node_id)
    return old is not None and old.state in REPLACED and origin.taken_at_unix_ms <= old.meta.updated_at_unix_ms


def _is_present(reader: StoreReader, node_id: str) -> bool:
    node = reader.get(Node, node_id)
    return node is not None and node_is_up(node) and not node.status.restored
