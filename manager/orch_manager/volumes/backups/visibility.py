"""Selects the backups that the current caller may see."""

from orch_manager.authorization.ownership import is_name_visible
from orch_manager.store.tables import StoreReader, cluster_of
from orch_manager.volumes.backups import records
from orch_model.backups.recovery_mode import is_in_recovery_mode
from orch_model.backups.repositories import STATE, volume_of
from orch_model.status.backup_problems import is_overdue
from orch_proto.backups_pb2 import BackupRecord
from orch_proto.objects_pb2 import Volume
from orch_rpc.authorization import current_call


def visible_records(reader: StoreReader) -> list[BackupRecord]:
    """Returns the backup records that the current caller may see, sorted by ID.

    A volume's name may have belonged to another team before, so a team member sees a record only if its last backup, if
    any, also belongs to that team.
    """
    team = current_call().caller.team
    named = (record for record in reader.all(BackupRecord) if is_visible(reader, record.id))
    owned = (record for record in named if not record.HasField("last") or team in ("", record.last.team))
    return sorted(owned, key=lambda record: record.id)


def troubled_records(reader: StoreReader, now_ms: int) -> list[BackupRecord]:
    """Returns the backup records that the caller may see and that report a failure, damage or a late backup."""
    return [
        record
        for record in visible_records(reader)
        if record.HasField("failure") or record.HasField("damage") or is_overdue(record, now_ms)
    ]


def visible_volumes(reader: StoreReader) -> list[str]:
    """Returns the volumes with a backup policy that the caller may see."""
    return [name for name in records.protected_volumes(reader) if is_name_visible(reader, Volume, name)]


def filled_repositories(reader: StoreReader) -> list[str]:
    """Returns the names of the repositories that the caller may see and that should contain backups."""
    names = {record.id for record in visible_records(reader) if record.HasField("last") or record.HasField("damage")}
    # The cluster has been restored. Its state predates the backup that it came from, so it may have no record of that
    # backup.
    if is_in_recovery_mode(cluster_of(reader)) and is_visible(reader, STATE):
        names.add(STATE)
    return sorted(names)


def is_visible(reader: StoreReader, repository: str) -> bool:
    """Returns whether the caller may see a repository. Those of the state and the images belong to no team."""
    volume = volume_of(repository)
    return is_name_visible(reader, Volume, volume) if volume else not current_call().caller.team
