"""``x-orch.backup`` of a volume: how it is written, and what is valid."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from orch_model.services.cron import timing_problems
from orch_model.volumes.anonymous import creator_key
from orch_model.volumes.drivers import VOLUME_NAME, is_local_driver
from orch_model.x_orch_syntax import DURATION, Group, Part, Text
from orch_proto.backups_pb2 import BackupPolicy
from orch_proto.specs_pb2 import VolumeSpec

#: Stands in for the key, because Docker's clients drop ``x-orch``.
BACKUP_LABEL: Final = "orch.backup"
#: A record with this in its name has the policy for the volume of each slot.
SLOT: Final = "{{.Task.Slot}}"
#: Beside a digit, the slot could not be told from the rest of the name.
_WRITTEN_SLOT: Final = re.compile(r"(?<![0-9])\{\{\s*\.Task\.Slot\s*\}\}(?![0-9])")


def _parse_kept(text: str) -> int:
    if not re.fullmatch(r"[0-9]{1,3}", text):
        raise ValueError("expected a number from 0 to 999")
    return int(text)


_KEPT: Final = Text("NUMBER", _parse_kept, int)
BACKUP: Final = Group(
    "CRON[,time_zone=UTC][,max_pause=30s][,keep.daily=7]",
    BackupPolicy(),
    Part("cron", "cron", Text("CRON"), "as for a job's schedule, such as `@daily`"),
    Part("time_zone", "time_zone", Text("ZONE"), "such as Europe/Berlin; default: UTC"),
    Part("max_pause", "max_pause_ms", DURATION, "the longest time for which its users are frozen; default: 30s"),
    Part("keep.last", "keep.last", _KEPT, "the newest backups"),
    Part("keep.hourly", "keep.hourly", _KEPT, "the last backup of this many hours"),
    Part("keep.daily", "keep.daily", _KEPT, "the last backup of this many days"),
    Part("keep.weekly", "keep.weekly", _KEPT, "the last backup of this many weeks"),
    Part("keep.monthly", "keep.monthly", _KEPT, "the last backup of this many months"),
    main="cron",
    main_is_phrase=True,
)


def set_from_label(spec: VolumeSpec, text: str) -> None:
    """Applies the value of `BACKUP_LABEL`. ``off`` removes the policy. Raises ValueError if the text is not valid."""
    policy = BACKUP.parse(text)
    spec.ClearField("backup")
    if isinstance(policy, BackupPolicy):
        spec.backup.CopyFrom(policy)


def record_name(source: str) -> str:
    """Returns the name of the record for a mount's source, however that spells the slot."""
    return _WRITTEN_SLOT.sub(SLOT, source)


def is_record_name(name: str) -> bool:
    """Returns whether a name is that of one volume, or of one volume for each slot."""
    return name == record_name(name) and bool(VOLUME_NAME.match(_WRITTEN_SLOT.sub("1", name, count=1)))


def slot_patterns(volume: str) -> list[str]:
    """Returns the names with `SLOT` that can expand to a volume's name."""
    return [volume[: number.start()] + SLOT + volume[number.end() :] for number in re.finditer(r"[0-9]+", volume)]


def policy_problems(spec: VolumeSpec) -> Iterator[tuple[str, str]]:
    """Yields the key, or an empty string for the whole policy, and the problem of each wrong setting."""
    if not spec.HasField("backup"):
        return
    policy = spec.backup
    name = spec.annotations.name
    yield from timing_problems(policy.cron, policy.time_zone)
    if policy.HasField("keep") and not policy.keep.ListFields():
        yield "keep", "it would keep no backup: write a number such as daily: 7"
    if spec.driver_options or not is_local_driver(spec.driver):
        yield "", "a volume with a driver or driver_opts cannot have a backup: back up the file system that it mounts"
    if not name or creator_key(name):
        yield "", "an anonymous volume cannot have a backup: give it a name"
    elif "{{" in name and not is_record_name(name):
        yield "", f"the name of a volume with a backup can have only one placeholder, {SLOT}, with no digit beside it"
