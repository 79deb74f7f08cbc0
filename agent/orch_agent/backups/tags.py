"""Converts between a `SavedBackup` and the time and tags of restic's snapshot."""

import re
from collections import defaultdict
from collections.abc import Iterable
from datetime import UTC, datetime
from typing import Final

import msgspec

from orch_proto.backups_pb2 import SavedBackup

#: Snapshots without this tag are somebody else's. They are neither listed nor forgotten.
OWN_TAG: Final = "orch"
#: As restic shows IDs. After a backup, restic 0.14 reports no more of them.
ID_LENGTH: Final = 8
_TAG: Final = re.compile(
    r"(size|pause_ms|generation)=\d{1,18}|(team|group|image)=[\w.:-]{1,255}|base=[\w.:/@-]{1,1024}", re.ASCII
)


class ResticSnapshot(msgspec.Struct):
    """An element of the output of ``restic snapshots --json``."""

    id: str
    time: datetime
    tags: list[str] = []


def to_options(backup: SavedBackup) -> list[str]:
    """Returns the options of ``restic backup`` that describe a backup."""
    tags = [OWN_TAG, f"size={backup.size_bytes}", f"pause_ms={backup.pause_ms}"]
    if backup.generation:
        tags.append(f"generation={backup.generation}")
    if backup.team:
        tags.append(f"team={backup.team}")
    tags += [f"group={volume}" for volume in backup.group]
    tags += [f"image={image_id}" for image_id in backup.image_ids]
    tags += [f"base={image}" for image in backup.base_images]
    moment = datetime.fromtimestamp(backup.time_unix_ms / 1000, UTC)
    return [f"--time={moment:%Y-%m-%d %H:%M:%S.%f}", *(f"--tag={tag}" for tag in tags)]


def to_backups(repository: str, snapshots: Iterable[ResticSnapshot]) -> list[SavedBackup]:
    """Returns the backups that snapshots describe, oldest first."""
    backups = (_to_backup(repository, snapshot) for snapshot in snapshots)
    return sorted(backups, key=lambda backup: backup.time_unix_ms)


def _to_backup(repository: str, snapshot: ResticSnapshot) -> SavedBackup:
    values = defaultdict(list)
    for tag in filter(_TAG.fullmatch, snapshot.tags):
        key, _, value = tag.partition("=")
        values[key].append(value)
    return SavedBackup(
        id=snapshot.id[:ID_LENGTH],
        repository=repository,
        time_unix_ms=round(snapshot.time.timestamp() * 1000),
        size_bytes=max(map(int, values["size"]), default=0),
        pause_ms=max(map(int, values["pause_ms"]), default=0),
        generation=max(map(int, values["generation"]), default=0),
        team=next(iter(values["team"]), ""),
        group=values["group"],
        image_ids=values["image"],
        base_images=values["base"],
    )
