"""``x-orch.schedule``, and the due times that follow from it."""

from datetime import UTC, datetime
from itertools import islice
from zoneinfo import ZoneInfo

import pytest
from cronsim import CronSim

from orch_model.cron import due_times
from orch_model.services.schedules import schedule_problems
from orch_proto.specs_pb2 import ScheduleConfig, ServiceSpec
from orch_proto.types_pb2 import OVERLAP_QUEUE
from support.compose.loading import load, problems

FILE = "services:\n  job:\n    image: box\n    deploy: {mode: %s}\n    x-orch:\n      schedule: %s\n"


def test_both_forms_are_read() -> None:
    """A string is the cron expression."""
    assert load(FILE % ("global-job", "'0 3 * * *'")).spec.services[0].schedule == ScheduleConfig(cron="0 3 * * *")
    stack = load(FILE % ("replicated-job", "{cron: '@daily', time_zone: Asia/Tokyo, overlap: queue, timeout: 1h}")).spec
    expected = ScheduleConfig(cron="@daily", time_zone="Asia/Tokyo", overlap=OVERLAP_QUEUE, timeout_ms=3_600_000)
    assert stack.services[0].schedule == expected


@pytest.mark.parametrize(
    ("mode", "schedule", "message"),
    [
        ("replicated", "'@daily'", "set deploy.mode to replicated-job"),
        ("global-job", "'* * * * * *'", "five fields"),
        ("global-job", "'0 25 * * *'", "bad hour"),
        ("global-job", "'0 0 31 2 *'", "bad day-of-month"),
        ("global-job", "'0 0 * * 5#2/2'", "bad day-of-week"),
        ("global-job", "'0 0 */31 * 1#2'", "never due"),
        ("global-job", "{timeout: 1h}", "five fields"),
        ("global-job", "{cron: '@daily', overlap: allow}", "queue"),
        *(
            ("global-job", f"{{cron: '@daily', time_zone: {zone}}}", "not a known time zone")
            for zone in ("Mars/Base", "Europe", "localtime", "../../etc/passwd")
        ),
    ],
)
def test_a_wrong_value_is_refused_with_its_line(mode: str, schedule: str, message: str) -> None:
    """The error says what is wrong, and where."""
    (problem,) = map(str, problems(FILE % (mode, schedule)))
    assert ":6" in problem
    assert message in problem


@pytest.mark.parametrize(
    ("cron", "after", "expected"),
    [
        ("15,45 2 * * *", "03-28T00:00Z", ["03-28T01:00Z", "03-29T00:15Z"]),
        ("30 2 * * *", "10-31T00:00Z", ["10-31T00:30Z", "11-01T01:30Z"]),
        ("30 2 * * *", "10-31T01:15Z", ["11-01T01:30Z", "11-02T01:30Z"]),
        ("30 * * * *", "10-31T00:00Z", ["10-31T00:30Z", "10-31T01:30Z"]),
    ],
)
def test_daylight_saving(cron: str, after: str, expected: list[str]) -> None:
    """A time of day is due once on the days with 23 and 25 hours, and an interval keeps its length."""
    after_ms, *wanted = (int(datetime.fromisoformat(f"2027-{text}").timestamp()) * 1000 for text in (after, *expected))
    assert list(islice(due_times(ScheduleConfig(cron=cron, time_zone="Europe/Berlin"), after_ms), 2)) == wanted


@pytest.mark.parametrize("cron", ["0 */6 * * *", "*/20 1 * * *", "*/20 2 * * *", "*/30 4 * * *", "*/15 * * * *"])
@pytest.mark.parametrize(
    ("zone", "day"),
    [
        ("Australia/Lord_Howe", "04-03"),
        ("Australia/Lord_Howe", "10-02"),
        ("Pacific/Chatham", "09-25"),
        ("Europe/Berlin", "10-31"),
    ],
)
def test_an_interval_is_due_whenever_the_clock_shows_it(cron: str, zone: str, day: str) -> None:
    """That holds where the clock changes by half an hour, or at a quarter to the hour."""
    first_s = int(datetime.fromisoformat(f"2027-{day}T00:00Z").timestamp()) - 86_400
    moments = range(first_s, first_s + 4 * 86_400, 300)
    fields, schedule = CronSim(cron, datetime.now(UTC)), ScheduleConfig(cron=cron, time_zone=zone)
    clock = (datetime.fromtimestamp(at_s, ZoneInfo(zone)) for at_s in moments)
    wanted = [int(at.timestamp()) * 1000 for at in clock if at.hour in fields.hours and at.minute in fields.minutes]
    assert list(islice(due_times(schedule, wanted[0]), len(wanted) - 1)) == wanted[1:]
    assert [next(due_times(schedule, due_ms)) for due_ms in wanted[:-1]] == wanted[1:]


def test_a_schedule_that_the_clock_always_skips() -> None:
    """It is refused, and one that is already stored does not stall the leader."""
    always = ScheduleConfig(cron="* 2 * 3 0L", time_zone="Europe/Berlin")
    sometimes = ScheduleConfig(cron="* 2 25 3 *", time_zone="Europe/Berlin")
    assert "never due" in dict(schedule_problems(ServiceSpec(schedule=always)))["cron"]
    assert "cron" not in dict(schedule_problems(ServiceSpec(schedule=sometimes)))
    assert not list(due_times(always, 1_800_000_000_000))
