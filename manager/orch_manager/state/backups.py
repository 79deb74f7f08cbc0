"""Reads what the store has about backups."""

from __future__ import annotations

from collections.abc import Iterable

from orch_manager.state.owners import owner_by_name
from orch_manager.state.protection import policies_of
from orch_manager.store.tables import StoreReader
from orch_model.volumes.policies import SLOT, name_shape, slot_patterns
from orch_proto.backups_pb2 import BackupPolicy, BackupSettings
from orch_proto.objects_pb2 import Volume, VolumeCopy


def settings_of(reader: StoreReader) -> BackupSettings | None:
    """Returns the target and the recovery key, if the cluster has a target."""
    return next(iter(reader.all(BackupSettings)), None)


def policy_of(reader: StoreReader, volume: str) -> BackupPolicy | None:
    """Returns how a volume is backed up, if it is."""
    spec = policies_of(reader, volume)
    return spec.backup if spec.HasField("backup") else None


def volumes_of_records(reader: StoreReader, *records: Volume) -> list[str]:
    """Returns the `volumes_by_record` as one sorted list."""
    return sorted({volume for volumes in volumes_by_record(reader, records).values() for volume in volumes})


def volumes_by_record(reader: StoreReader, records: Iterable[Volume]) -> dict[str, list[str]]:
    """Returns the volumes with a copy that each record's name stands for: its own, or one for each slot.

    A name with a slot costs a pass over all copies, so pass many records at once.
    """
    teams = {record.spec.annotations.name: record.team for record in records}
    volumes = {name: [name] if SLOT not in name and reader.find(VolumeCopy, volume=name) else [] for name in teams}
    if prefixes := tuple({name.partition(SLOT)[0] for name in teams if SLOT in name}):
        shapes = set(map(name_shape, teams))
        for volume in sorted({copy.volume for copy in reader.all(VolumeCopy) if copy.volume.startswith(prefixes)}):
            if name_shape(volume) not in shapes:
                continue
            owner = owner_by_name(reader, Volume, volume)
            for pattern in slot_patterns(volume):
                if teams.get(pattern) == owner:
                    volumes[pattern].append(volume)
    return volumes
