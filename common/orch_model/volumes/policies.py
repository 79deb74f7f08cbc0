"""The syntax and validation of volume policies such as ``backup``, the keys under a volume's ``x-orch``.

Each row of `POLICIES` connects a field of `VolumeSpec` to its stack file key and its label. A rollback does not change
these fields.
"""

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
#: The slot placeholder in its normalised spelling. A stored volume with this in its name has the policy for the volume
#: of each slot.
SLOT: Final = "{{.Task.Slot}}"
#: Matches the slot placeholder in any spelling, except beside a digit, where the slot's number could not be told from
#: the rest of the name.
_WRITTEN_SLOT: Final = re.compile(r"(?<![0-9])\{\{\s*\.Task\.Slot\s*\}\}(?![0-9])")
_NUMBER: Final = re.compile(r"[0-9]+")


def _parse_kept(text: str) -> int:
    if not re.fullmatch(r"[0-9]{1,3}", text):
        raise ValueError("expected a number from 0 to 999")
    return int(text)


def _parse_period(text: str) -> int | None:
    """Parses the interval of a volume's standby in milliseconds. Returns None for "off".

    A duration of 0 is refused. A spec cannot tell 0 from having no standby, and neither 0 nor an unset variable may
    remove a standby by accident.
    """
    if text == OFF:
        return None
    if period_ms := parse_duration_ms(text):
        return period_ms
    raise ValueError(f'expected a duration such as "1m", or "{OFF}"')


_KEPT: Final = Text("NUMBER", _parse_kept, int)
BACKUP: Final = Group(
    "CRON[,time_zone=UTC][,max_pause=30s][,keep.daily=7]",
    BackupPolicy(),
    Part(
        "cron",
        "cron",
        Text("CRON"),
        "the minute, hour, day, month and weekday of each backup, or a shorthand such as `@daily`; required",
    ),
    Part("time_zone", "time_zone", Text("ZONE"), "the time zone of the schedule, such as Europe/Berlin; default: UTC"),
    Part(
        "max_pause",
        "max_pause_ms",
        DURATION,
        "the longest time for which a backup may freeze the tasks that mount the volume; default: 30s",
    ),
    Part("keep.last", "keep.last", _KEPT, "how many of the newest backups to keep"),
    Part("keep.hourly", "keep.hourly", _KEPT, "how many hourly backups to keep"),
    Part("keep.daily", "keep.daily", _KEPT, "how many daily backups to keep"),
    Part("keep.weekly", "keep.weekly", _KEPT, "how many weekly backups to keep"),
    Part("keep.monthly", "keep.monthly", _KEPT, "how many monthly backups to keep"),
    main="cron",
    main_is_phrase=True,
)


@dataclass(frozen=True, slots=True)
class Policy:
    """The definition of one volume policy, such as ``backup``: its ``x-orch`` key, field, syntax and validation."""

    name: str
    #: Its field in `VolumeSpec`.
    field: str
    syntax: Syntax
    #: The description for the reference documentation.
    help: str
    #: The policy's name in messages, such as "a backup" in "a volume with a backup".
    noun: str
    #: For error messages: the kind of value that is expected, and an example of a valid value.
    expected: str
    example: str
    #: Validates a spec that has the policy. It yields (key within the policy or "", error message) for each invalid
    #: value.
    problems: Callable[[VolumeSpec], Iterator[tuple[str, str]]] = lambda _: iter(())

    @property
    def label(self) -> str:
        """The volume label that is equivalent to the policy's key, for Docker's clients, which drop ``x-orch``."""
        return f"orch.{self.name}"

    def get(self, spec: VolumeSpec) -> Any:
        """Returns this policy's value in a volume's spec, or None if it is not set."""
        return next((value for field, value in spec.ListFields() if field.name == self.field), None)

    def is_set(self, spec: VolumeSpec) -> bool:
        """Returns whether a volume's spec sets this policy."""
        return self.get(spec) is not None

    def set(self, spec: VolumeSpec, value: Any) -> None:
        """Sets this policy in a volume's spec, in place. A value of None removes the policy."""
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
    least_ms = spec.standby_ms + defaults.FAILOVER_LOSS_MARGIN_MS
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
        help="backs the volume up on a cron schedule",
        noun="a backup",
        expected="a schedule",
        example='minute, hour, day, month and weekday, "@daily"',
        problems=_backup_problems,
    ),
    Policy(
        "snapshots",
        "snapshots",
        Choice(btrfs=SNAPSHOT_METHOD_BTRFS, off=None),
        help="keeps the volume on btrfs, so that a backup reads a snapshot and needs no long pause",
        noun="btrfs snapshots",
        expected="a method",
        example='"btrfs"',
        problems=_snapshots_problems,
    ),
    Policy(
        "standby",
        "standby_ms",
        Text("DURATION", _parse_period, format_duration_ms),
        help="replicates the volume to another node at this interval, which must be at least 1m",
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
            Part(
                "max_loss",
                "max_loss_ms",
                DURATION,
                "the longest period of writes that an automatic failover may lose (the RPO); required",
            ),
            main="max_loss",
            main_is_phrase=True,
        ),
        help="fails over to the standby automatically when the volume's node fails",
        noun="failover",
        expected="a duration",
        example='{max_loss: "5m"}',
        problems=_failover_problems,
    ),
)
POLICY_LABELS: Final = {policy.label: policy for policy in POLICIES}


def record_name(source: str) -> str:
    """Returns the name under which the volume of a mount's source is stored, with the slot placeholder normalised.

    For example, ``data-{{ .Task.Slot }}`` becomes ``data-{{.Task.Slot}}``.
    """
    return _WRITTEN_SLOT.sub(SLOT, source)


def is_record_name(name: str) -> bool:
    """Returns whether a name is valid for a stored volume: a plain name, or a name with one `SLOT` placeholder."""
    return name == record_name(name) and bool(VOLUME_NAME.match(_WRITTEN_SLOT.sub("1", name, count=1)))


def slot_patterns(volume: str) -> list[str]:
    """Returns the patterns that can expand to a volume's name, each with `SLOT` in place of one of its numbers."""
    return [volume[: number.start()] + SLOT + volume[number.end() :] for number in _NUMBER.finditer(volume)]


def name_shape(name: str) -> str:
    """Returns a volume name with every number and every `SLOT` placeholder replaced by 0.

    A volume and all its `slot_patterns` have the same shape, so the shape can serve as an index key.
    """
    return _NUMBER.sub("0", name.replace(SLOT, "0"))


def policy_problems(spec: VolumeSpec) -> Iterator[tuple[Policy, str, str]]:
    """Yields (policy, key within the policy, error message) for each invalid policy setting of a volume.

    The key is empty if the error concerns the whole policy.
    """
    present = [policy for policy in POLICIES if policy.is_set(spec)]
    for policy in present:
        for key, problem in policy.problems(spec):
            yield policy, key, problem
    if present:
        for problem in _volume_problems(spec, present[0].noun):
            yield present[0], "", problem


def _volume_problems(spec: VolumeSpec, noun: str) -> Iterator[str]:
    """Yields the reasons why a volume cannot have any policy, such as being anonymous or having a driver."""
    name = spec.annotations.name
    if spec.driver_options or not is_local_driver(spec.driver):
        yield f"a volume with a driver or driver_opts cannot have {noun}: protect the file system that it mounts"
    if not name or creator_key(name):
        yield f"an anonymous volume cannot have {noun}: give it a name"
    elif "{{" in name and not is_record_name(name):
        yield f"the name of a volume with {noun} can have only one placeholder, {SLOT}, with no digit beside it"


def misspelt_labels(labels: Iterable[str]) -> Iterator[str]:
    """Yields a warning for each volume label that looks like a misspelt policy label such as ``orch.backup``."""
    for label in sorted(set(labels) - POLICY_LABELS.keys()):
        prefix, _, name = label.partition(".")
        for policy in POLICIES:
            if prefix == "orch" and did_you_mean(name.partition(".")[0], [policy.name]):
                yield f"{label} has no effect on a volume: write {policy.label}"
