"""Derives cluster events about backups from store changes.

An event about a volume's backup is attributed to that volume, and every other event to the cluster.
"""

from collections.abc import Iterator

from orch_manager.store.changes import Event
from orch_model.access.teams import name_owner
from orch_model.backups.recovery_mode import is_in_recovery_mode
from orch_model.backups.repositories import subject_of, volume_of
from orch_proto import control_pb2 as control
from orch_proto import defaults
from orch_proto.backups_pb2 import BackupRecord, BackupSettings
from orch_proto.control_pb2 import ClusterEvent
from orch_proto.objects_pb2 import Cluster, StoreChanges
from orch_proto.types_pb2 import OBJECT_KIND_CLUSTER, OBJECT_KIND_VOLUME


def backup_events(cluster: Cluster, transaction: StoreChanges, change: Event) -> list[ClusterEvent]:
    """Returns the backup events for a change to a `BackupRecord`, the `BackupSettings` or the `Cluster`."""
    events = list(_bare_events(change))
    for event in events:
        event.timestamp_unix_ms = transaction.proposed_at_unix_ms
        event.author = transaction.author
        if volume := volume_of(change.object_id):
            event.kind = OBJECT_KIND_VOLUME
            event.object_id = event.object_name = volume
            event.team = name_owner(cluster.teams, volume)
            event.reason = event.reason[: defaults.EVENT_OUTPUT_BYTES]
        else:
            event.kind = OBJECT_KIND_CLUSTER
            event.object_id = cluster.id
            event.object_name = cluster.spec.annotations.name
            # The failure's text is left out, because every team sees the cluster's events, and it may name another
            # team's image.
            event.reason = subject_of(change.object_id) if change.kind is BackupRecord else ""
    return events


def _bare_events(change: Event) -> Iterator[ClusterEvent]:
    old, new = change.old, change.new
    if isinstance(new, BackupRecord):
        yield from _record_events(old if isinstance(old, BackupRecord) else BackupRecord(), new)
    elif change.kind is BackupSettings:
        if isinstance(old, BackupSettings) and isinstance(new, BackupSettings) and old.generation != new.generation:
            return  # Backups were resumed.
        action = "backup target set" if new else "backup target removed"
        yield ClusterEvent(level=control.EVENT_LEVEL_CHANGE, action=action)
    elif isinstance(old, Cluster) and isinstance(new, Cluster):
        is_paused = is_in_recovery_mode(new)
        if is_paused != is_in_recovery_mode(old):
            yield ClusterEvent(
                level=control.EVENT_LEVEL_CHANGE, action="backups paused" if is_paused else "backups resumed"
            )


def _record_events(old: BackupRecord, new: BackupRecord) -> Iterator[ClusterEvent]:
    if new.last.id and new.last.id != old.last.id:
        is_routine = old.HasField("last") and not old.HasField("failure")
        level = control.EVENT_LEVEL_DETAIL if is_routine else control.EVENT_LEVEL_SUCCESS
        yield ClusterEvent(level=level, action="backed up")
    if new.HasField("failure") and new.failure != old.failure:
        yield ClusterEvent(level=control.EVENT_LEVEL_FAILURE, action="backup failed", reason=new.failure.why)
    if new.HasField("damage") and not old.HasField("damage"):
        yield ClusterEvent(level=control.EVENT_LEVEL_FAILURE, action="backups damaged", reason=new.damage.why)
    elif old.HasField("damage") and not new.HasField("damage"):
        yield ClusterEvent(level=control.EVENT_LEVEL_SUCCESS, action="backups repaired")
