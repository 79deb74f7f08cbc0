"""The policies of a volume, which are the keys of its ``x-orch``: how they are written, and what is valid.

A row of `POLICIES` gives a field of `VolumeSpec` its key and its label. A rollback leaves that field alone.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any, Final

from google.protobuf.message import Message

from orch_model.cron import timing_problems
from orch_model.volumes.anonymous import creator_key
from orch_model.volumes.drivers import VOLUME_NAME, is_local_driver
from orch_model.x_orch_syntax import DURATION, Choice, Group, Part, Syntax, Text
from orch_proto import defaults
from orch_proto.backups_pb2 import BackupPolicy
from orch_proto.specs_pb2 import SNAPSHOT_METHOD_BTRFS, FailoverPolicy, VolumeSpec
from orch_support.text import did_you_mean
from orch_support.units import format_duration_ms, parse_duration_ms

#: The value that removes a policy.
OFF: Final = "off"
#: A record with this in its name has the policy for the volume of each slot.
SLOT: Final = "{{.Task.Slot}}"
#: Beside a digit, the slot could not be told from the rest of the name.
_WRITTEN_SLOT: Final = re.compile(r"(?<![0-9])\{\{\s*\.Task\.Slot\s*\}\}(?![0-9])")
_NUMBER: Final = re.compile(r"[0-9]+")


def _parse_kept(text: str) -> int:
    if not re.fullmatch(r"[0-9]{1,3}", text):
        raise ValueError("expected a number from 0 to 999")
    return int(text)


def _parse_period(text: str) -> int | None:
    """A spec cannot tell 0 from no standby, and neither that nor an unset variable may remove one."""
    if text == OFF:
        return None
    if period_ms := parse_duration_ms(text):
        return period_ms
    raise ValueError(f'expected a duration such as "1m", or "{OFF}"')


_KEPT: Final = Text("NUMBER", _parse_kept, int)
BACKUP: Final = Group(
    "CRON[,time_zone=UTC][,max_pause=30s][,keep.daily=7]",
    BackupPolicy(),
    Part("cron", "cron", Text("CRON"), "as for a job's schedule, such as `@daily`"),
    Part("time_zone", "time_zone", Text("ZONE"), "such as Europe/Berlin; default: UTC"),
    Part(
        "max_pause",
        "max_pause_ms",
        DURATION,
        "the longest time for which the tasks that mount it are frozen; default: 30s",
    ),
    Part("keep.last", "keep.last", _KEPT, "the newest backups"),
    Part("keep.hourly", "keep.hourly", _KEPT, "the last backup of this many hours"),
    Part("keep.daily", "keep.daily", _KEPT, "the last backup of this many days"),
    Part("keep.weekly", "keep.weekly", _KEPT, "the last backup of this many weeks"),
    Part("keep.monthly", "keep.monthly", _KEPT, "the last backup of this many months"),
    main="cron",
    main_is_phrase=True,
)


@dataclass(frozen=True, slots=True)
class Policy:
    """A key under the ``x-orch`` of a volume."""

    name: str
    #: Its field in `VolumeSpec`.
    field: str
    syntax: Syntax
    #: For the reference.
    help: str
    #: What a volume with it has, as in "a volume with a backup".
    noun: str
    #: The kind of value, and what to write instead of a wrong one.
    expected: str
    example: str
    #: For a spec that has the policy, yields the inner key, or an empty string, and the problem of each wrong value.
    problems: Callable[[VolumeSpec], Iterator[tuple[str, str]]] = lambda _: iter(())

    @property
    def label(self) -> str:
        """The label that is equivalent to the key, because Docker's clients drop ``x-orch``."""
        return f"orch.{self.name}"

    def get(self, spec: VolumeSpec) -> Any:
        """Returns its value in a spec, or None."""
        return next((value for field, value in spec.ListFields() if field.name == self.field), None)

    def is_set(self, spec: VolumeSpec) -> bool:
        """Returns whether a spec has the policy."""
        return self.get(spec) is not None

    def set(self, spec: VolumeSpec, value: Any) -> None:
        """Stores a value. None removes the policy."""
        spec.ClearField(self.field)  # type: ignore[arg-type]
        if isinstance(value, Message):
            getattr(spec, self.field).CopyFrom(value)
        elif value is not None:
            setattr(spec, self.field, value)


def _backup_problems(spec: VolumeSpec) -> Iterator[tuple[str, str]]:
    policy = spec.backup
    yield from timing_problems(policy.cron, policy.time_zone)
    if policy.HasField("keep") and not policy.keep.ListFields():
        yield "keep", "it would keep no backup: write a number such as daily: 7"


def _snapshots_problems(spec: VolumeSpec) -> Iterator[tuple[str, str]]:
    if spec.snapshots != SNAPSHOT_METHOD_BTRFS:
        yield "", "the only method is btrfs"


def _standby_problems(spec: VolumeSpec) -> Iterator[tuple[str, str]]:
    if spec.standby_ms < defaults.STANDBY_MIN_PERIOD_MS:
        yield "", f"the period must be at least {format_duration_ms(defaults.STANDBY_MIN_PERIOD_MS)}"


def _failover_problems(spec: VolumeSpec) -> Iterator[tuple[str, str]]:
    least_ms = spec.standby_ms + defaults.FAILOVER_LOSS_ALLOWANCE_MS
    if not spec.standby_ms:
        yield "", "it needs a standby to switch to: add standby: 1m"
    elif spec.failover.max_loss_ms < least_ms:
        why = "the standby can be one period old, and the old node answers until its lease ends"
        yield "max_loss", f"max_loss must be at least {format_duration_ms(least_ms)}, because {why}"


POLICIES: Final = (
    Policy(
        "backup",
        "backup",
        BACKUP,
        help="backs the volume up at the times of a cron expression; see [backups.md](backups.md)",
        noun="a backup",
        expected="a schedule",
        example='minute, hour, day, month and weekday, "@daily"',
        problems=_backup_problems,
    ),
    Policy(
        "snapshots",
        "snapshots",
        Choice(btrfs=SNAPSHOT_METHOD_BTRFS, off=None),
        help="`btrfs` keeps the volume on btrfs, so that a backup needs no long pause; see [volumes.md](volumes.md)",
        noun="btrfs snapshots",
        expected="a method",
        example='"btrfs"',
        problems=_snapshots_problems,
    ),
    Policy(
        "standby",
        "standby_ms",
        Text("DURATION", _parse_period, format_duration_ms),
        help="how often another node gets a snapshot, at least 1m; see [the guide](../guides/standbys.md)",
        noun="a standby",
        expected="a duration",
        example='"1m"',
        problems=_standby_problems,
    ),
    Policy(
        "failover",
        "failover",
        Group(
            "max_loss=DURATION",
            FailoverPolicy(),
            Part("max_loss", "max_loss_ms", DURATION, "the longest time whose writes may be missing afterwards"),
            main="max_loss",
            main_is_phrase=True,
        ),
        help="switches to the standby without a command; see [the guide](../guides/standbys.md)",
        noun="failover",
        expected="a duration",
        example='{max_loss: "5m"}',
        problems=_failover_problems,
    ),
)
POLICY_LABELS: Final = {policy.label: policy for policy in POLICIES}


def record_name(source: str) -> str:
    """Returns the name of the record for a mount's source, however that spells the slot."""
    return _WRITTEN_SLOT.sub(SLOT, source)


def is_record_name(name: str) -> bool:
    """Returns whether a name is that of one volume, or of one volume for each slot."""
    return name == record_name(name) and bool(VOLUME_NAME.match(_WRITTEN_SLOT.sub("1", name, count=1)))


def slot_patterns(volume: str) -> list[str]:
    """Returns the names with `SLOT` that can expand to a volume's name."""
    return [volume[: number.start()] + SLOT + volume[number.end() :] for number in _NUMBER.finditer(volume)]


def name_shape(name: str) -> str:
    """Returns a name with a zero for each number and for `SLOT`. A volume has the shape of its `slot_patterns`."""
    return _NUMBER.sub("0", name.replace(SLOT, "0"))


def policy_problems(spec: VolumeSpec) -> Iterator[tuple[Policy, str, str]]:
    """Yields the policy, its inner key or an empty string, and the problem of each wrong setting."""
    present = [policy for policy in POLICIES if policy.is_set(spec)]
    for policy in present:
        for key, problem in policy.problems(spec):
            yield policy, key, problem
    if present:
        for problem in _volume_problems(spec, present[0].noun):
            yield present[0], "", problem


def _volume_problems(spec: VolumeSpec, noun: str) -> Iterator[str]:
    """Yields why a volume cannot have any policy."""
    name = spec.annotations.name
    if spec.driver_options or not is_local_driver(spec.driver):
        yield f"a volume with a driver or driver_opts cannot have {noun}: protect the file system that it mounts"
    if not name or creator_key(name):
        yield f"an anonymous volume cannot have {noun}: give it a name"
    elif "{{" in name and not is_record_name(name):
        yield f"the name of a volume with {noun} can have only one placeholder, {SLOT}, with no digit beside it"


def misspelt_labels(labels: Iterable[str]) -> Iterator[str]:
    """Yields a warning for each label of a volume that resembles that of a policy."""
    for label in sorted(set(labels) - POLICY_LABELS.keys()):
        prefix, _, name = label.partition(".")
        for policy in POLICIES:
            if prefix == "orch" and did_you_mean(name.partition(".")[0], [policy.name]):
                yield f"{label} has no effect on a volume: write {policy.label}"
