"""When backups are due, and how many stay."""

from orch_manager.volumes.backups import schedule
from orch_model.cron import timing_problems
from orch_proto import defaults
from orch_proto.backups_pb2 import BackupPolicy, BackupRecord, Retention, SavedBackup

HOUR = 3_600_000
DAY = 24 * HOUR
DAILY = BackupPolicy(cron="@daily")


def test_a_backup_is_overdue_at_twice_its_interval() -> None:
    """Planning it again later moves nothing, even before the first backup."""
    record = schedule.planned(BackupRecord(last={"time_unix_ms": DAY}), DAILY, DAY)
    assert (record.due_at_unix_ms, record.overdue_at_unix_ms) == (2 * DAY, 3 * DAY)
    assert schedule.planned(record, DAILY, 9 * DAY) == record
    first = schedule.planned(BackupRecord(), DAILY, DAY)
    assert (first.due_at_unix_ms, first.overdue_at_unix_ms) == (DAY + defaults.BACKUP_DELAY_MS, 3 * DAY)
    assert schedule.planned(first, DAILY, 9 * DAY) == first


def test_a_failover_makes_the_next_backup_due() -> None:
    """Otherwise the latest one would have the data of the diverged copy. The schedule continues afterwards."""
    record = schedule.due_now(schedule.planned(BackupRecord(last={"time_unix_ms": DAY}), DAILY, DAY), DAY + HOUR)
    assert schedule.is_due(schedule.planned(record, DAILY, DAY + HOUR), DAY + HOUR)
    saved = SavedBackup(time_unix_ms=DAY + HOUR)
    assert schedule.succeeded(record, saved, DAILY, DAY + 2 * HOUR).due_at_unix_ms == 2 * DAY


def test_a_manual_backup_replaces_the_first_scheduled_one() -> None:
    """It starts just after the deploy, and the first scheduled backup becomes due while it runs."""
    record = schedule.planned(BackupRecord(), DAILY, DAY)
    saved = SavedBackup(time_unix_ms=record.due_at_unix_ms - 1)
    assert schedule.succeeded(record, saved, DAILY, record.due_at_unix_ms + 1).due_at_unix_ms == 2 * DAY


def test_a_wrong_clock_does_not_end_the_backups() -> None:
    """The last one may be from next year."""
    record = schedule.planned(BackupRecord(last={"time_unix_ms": 400 * DAY}), DAILY, 400 * DAY)
    assert schedule.planned(record, DAILY, DAY).due_at_unix_ms < DAY + HOUR


def test_retries_thin_out_but_skip_no_scheduled_backup() -> None:
    """Each attempt may freeze a database."""
    record = BackupRecord(due_at_unix_ms=DAY)
    minutes = []
    for _ in range(7):
        now_ms = record.due_at_unix_ms
        record = schedule.planned(schedule.failed(record, "full", "", now_ms), DAILY, now_ms)
        minutes.append((record.due_at_unix_ms - DAY) // 60_000)
    assert minutes == [1, 5, 25, 125, 625, 1440, 2880]


def test_a_group_keeps_what_any_of_its_volumes_asks_for() -> None:
    """The newest backup always stays."""
    policies = [BackupPolicy(keep={"daily": 3}), BackupPolicy(keep={"daily": 1, "weekly": 2})]
    assert schedule.retention(policies) == Retention(last=1, daily=3, weekly=2)


def test_a_schedule_that_the_clock_always_skips() -> None:
    """It is refused. One that a zone's new rules have made so neither stalls the leader nor ends its planning."""
    policy = BackupPolicy(cron="* 2 * 3 0L", time_zone="Europe/Berlin")
    assert "never due" in dict(timing_problems(policy.cron, policy.time_zone))["cron"]
    assert not list(timing_problems("* 2 25 3 *", policy.time_zone))
    assert schedule.planned(BackupRecord(), policy, 1_800_000_000_000).due_at_unix_ms
