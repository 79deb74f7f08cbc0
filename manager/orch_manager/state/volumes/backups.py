"""Looks up the backup settings and volumes' backup policies, and the volumes that a Volume object stands for."""

from collections.abc import Iterable

from orch_manager.state.owners import owner_by_name
from orch_manager.state.volumes.protection import policies_of
from orch_manager.store.tables import StoreReader
from orch_model.volumes.policies import SLOT, name_shape, slot_patterns
from orch_proto.backups_pb2 import BackupPolicy, BackupSettings
from orch_proto.objects_pb2 import Volume, VolumeCopy


def settings_of(reader: StoreReader) -> BackupSettings | None:
    """Returns the cluster's backup settings (target and recovery key), or None if it has no backup target."""
    return next(iter(reader.all(BackupSettings)), None)


def policy_of(reader: StoreReader, volume: str) -> BackupPolicy | None:
    """Returns a volume's backup policy, or None if the volume is not backed up."""
    spec = policies_of(reader, volume)
    return spec.backup if spec.HasField("backup") else None


def volumes_of_records(reader: StoreReader, *records: Volume) -> list[str]:
    """Returns the sorted names of all existing volumes that the given Volume objects stand for.

    This is the result of `volumes_by_record` as one flat list.
    """
    return sorted({volume for volumes in volumes_by_record(reader, records).values() for volume in volumes})


def volumes_by_record(reader: StoreReader, records: Iterable[Volume]) -> dict[str, list[str]]:
    """Maps the name of each Volume object to the existing volumes that it stands for.

    A volume exists if some node has a copy of it. A plain name stands for that one volume, and a name with the slot
    placeholder stands for one volume per slot. Such names require a pass over all copies, so pass many objects in one
    call.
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
