"""Reads what the store has about backups."""

from __future__ import annotations

from orch_manager.state.owners import owner_by_name
from orch_manager.state.protection import policies_of
from orch_manager.store.tables import StoreReader
from orch_model.volumes.policies import SLOT, slot_patterns
from orch_proto.backups_pb2 import BackupPolicy, BackupSettings
from orch_proto.objects_pb2 import Volume, VolumeCopy


def settings_of(reader: StoreReader) -> BackupSettings | None:
    """Returns the target and the recovery key, if the cluster has a target."""
    return next(iter(reader.all(BackupSettings)), None)


def policy_of(reader: StoreReader, volume: str) -> BackupPolicy | None:
    """Returns how a volume is backed up, if it is."""
    spec = policies_of(reader, volume)
    return spec.backup if spec.HasField("backup") else None


def volumes_of_record(reader: StoreReader, record: Volume) -> list[str]:
    """Returns the volumes with a copy that a record stands for: its own, or one for each slot if its name has that."""
    name = record.spec.annotations.name
    if SLOT not in name:
        return [name] if reader.find(VolumeCopy, volume=name) else []
    volumes = {copy.volume for copy in reader.all(VolumeCopy) if name in slot_patterns(copy.volume)}
    return sorted(volume for volume in volumes if owner_by_name(reader, Volume, volume) == record.team)
