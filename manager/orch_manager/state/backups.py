"""Reads what the store has about backups."""

from __future__ import annotations

from orch_manager.store.tables import StoreReader
from orch_proto.backups_pb2 import BackupPolicy, BackupSettings
from orch_proto.objects_pb2 import Volume


def settings_of(reader: StoreReader) -> BackupSettings | None:
    """Returns the target and the recovery key, if the cluster has a target."""
    return next(iter(reader.all(BackupSettings)), None)


def policy_of(reader: StoreReader, volume: str) -> BackupPolicy | None:
    """Returns how a volume is backed up, if it is."""
    for record in reader.find(Volume, name=volume):
        if record.spec.HasField("backup"):
            return record.spec.backup
    return None
