"""Decides when a repository's next backup is due, and how many backups to keep. No function changes its arguments."""

from collections.abc import Iterator, Sequence
from itertools import repeat
from typing import Final

from orch_manager.store.schema import copy_of
from orch_model.cron import NEVER_MS, due_times
from orch_proto import defaults
from orch_proto.backups_pb2 import BackupPolicy, BackupRecord, LastingFailure, Retention, SavedBackup
from orch_proto.specs_pb2 import ScheduleConfig

#: For the state, and the images that are saved with it.
STATE_POLICY: Final = BackupPolicy(cron="@hourly")
_DEFAULT_RETENTION: Final = Retention(
    last=defaults.BACKUP_KEEP_LAST,
    hourly=defaults.BACKUP_KEEP_HOURLY,
    daily=defaults.BACKUP_KEEP_DAILY,
    weekly=defaults.BACKUP_KEEP_WEEKLY,
    monthly=defaults.BACKUP_KEEP_MONTHLY,
)
#: A retry waits this many times as long as the failure has lasted. The backoff is steep, because each attempt may
#: freeze a database.
_BACKOFF: Final = 4
#: A backup from further in the future was timed by a wrong clock, and must not put off the next one.
_CLOCK_SKEW_MS: Final = 60_000


def planned(stored: BackupRecord, policy: BackupPolicy | None, now_ms: int) -> BackupRecord:
    """Returns a copy of a record with the times at which its next backup is due and overdue, according to its policy.

    However many scheduled backups were missed, only one is due. Without a policy, none is due.
    """
    record = copy_of(stored)
    if policy is None:
        record.due_at_unix_ms = record.overdue_at_unix_ms = 0
        record.ClearField("failure")
        return record
    last_ms = record.last.time_unix_ms
    if 0 < last_ms <= now_ms + _CLOCK_SKEW_MS:
        times = _due_times(policy, last_ms)
        due_ms = next(times)
        record.overdue_at_unix_ms = max(next(times), due_ms + (due_ms - last_ms))
        if last_ms < stored.due_at_unix_ms <= now_ms:  # see `due_now`
            due_ms = min(due_ms, stored.due_at_unix_ms)
    else:
        soon_ms = now_ms + defaults.BACKUP_DELAY_MS
        due_ms = min(stored.due_at_unix_ms or soon_ms, soon_ms)
        times = _due_times(policy, now_ms)
        next(times)
        second_ms = next(times)
        record.overdue_at_unix_ms = min(stored.overdue_at_unix_ms or second_ms, second_ms)
    if record.HasField("failure") and stored.due_at_unix_ms:
        due_ms = min(stored.due_at_unix_ms, next(_due_times(policy, now_ms)))
    record.due_at_unix_ms = due_ms
    return record


def due_now(stored: BackupRecord, now_ms: int) -> BackupRecord:
    """Returns a copy of a record whose next backup is due at once."""
    record = copy_of(stored)
    record.due_at_unix_ms = min(stored.due_at_unix_ms or now_ms, now_ms)
    return record


def succeeded(stored: BackupRecord, saved: SavedBackup, policy: BackupPolicy | None, now_ms: int) -> BackupRecord:
    """Returns a copy of a record that has `saved` as its last backup, no failure, and the time of its next backup."""
    record = copy_of(stored)
    if not stored.HasField("last"):
        # A manual backup counts as the first scheduled backup, even if the scheduled one became due while it ran.
        record.due_at_unix_ms = 0
    record.last.CopyFrom(saved)
    record.last.ClearField("image_ids")  # there may be thousands, and only a restore needs them
    record.last.ClearField("base_images")
    record.ClearField("failure")
    record.pruned_at_unix_ms = record.pruned_at_unix_ms or now_ms  # a new repository has nothing to free
    return planned(record, policy, now_ms)


def failed(stored: BackupRecord, why: str, advice: str, now_ms: int) -> BackupRecord:
    """Returns a record after a failed attempt. `planned` brings the retry forward to the schedule's next time."""
    record = copy_of(stored)
    record.failure.CopyFrom(continued(stored.failure, why, advice, now_ms))
    lasted_ms = now_ms - record.failure.since_unix_ms
    record.due_at_unix_ms = now_ms + max(defaults.BACKUP_RETRY_MS, _BACKOFF * lasted_ms)
    return record


def continued(earlier: LastingFailure, why: str, advice: str, now_ms: int) -> LastingFailure:
    """Returns a failure with the given texts. If `earlier` is set, the new failure keeps its start time."""
    return LastingFailure(since_unix_ms=earlier.since_unix_ms or now_ms, why=why, advice=advice)


def is_due(record: BackupRecord, now_ms: int) -> bool:
    """Returns whether a backup should run now."""
    return 0 < record.due_at_unix_ms <= now_ms


def state_due_ms(record: BackupRecord, changed_at_ms: int) -> int:
    """Returns when to save a state that has had unsaved changes since `changed_at_ms`, which is 0 if it has none."""
    if not changed_at_ms:
        return record.due_at_unix_ms
    rested_ms = record.meta.updated_at_unix_ms + defaults.BACKUP_STATE_INTERVAL_MS
    return min(record.due_at_unix_ms, max(changed_at_ms + defaults.BACKUP_DELAY_MS, rested_ms))


def is_prune_due(record: BackupRecord, now_ms: int) -> bool:
    """Returns whether to free the space of forgotten backups, which rewrites a part of the repository."""
    return abs(now_ms - record.pruned_at_unix_ms) >= defaults.BACKUP_PRUNE_MS


def retention(policies: Sequence[BackupPolicy]) -> Retention:
    """Returns the retention of a group of volumes, which keeps every backup that any of their policies keeps.

    A group is restored to one moment, so all its volumes must keep the same backups.
    """
    wishes = [policy.keep if policy.HasField("keep") else _DEFAULT_RETENTION for policy in policies]
    keep = Retention()
    for field in Retention.DESCRIPTOR.fields:
        setattr(keep, field.name, max(getattr(wish, field.name) for wish in wishes))
    keep.last = max(keep.last, 1)
    return keep


def _due_times(policy: BackupPolicy, after_ms: int) -> Iterator[int]:
    yield from due_times(ScheduleConfig(cron=policy.cron, time_zone=policy.time_zone), after_ms)
    yield from repeat(NEVER_MS)
