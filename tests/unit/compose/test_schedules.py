"""``x-orch.schedule``, and the due times that follow from it."""

from datetime import datetime
from itertools import islice

import pytest

from orch_compose.export import export_stack
from orch_model.services.cron import due_times
from orch_proto.specs_pb2 import ScheduleConfig
from orch_proto.types_pb2 import OVERLAP_QUEUE
from unit.compose.loading import load, problems

FILE = "services:\n  job:\n    image: box\n    deploy: {mode: %s}\n    x-orch:\n      schedule: %s\n"


def test_both_forms_are_read_and_written_back() -> None:
    """A string is the cron expression, and an exported file has the same schedule."""
    assert load(FILE % ("global-job", "'0 3 * * *'")).spec.services[0].schedule == ScheduleConfig(cron="0 3 * * *")
    stack = load(FILE % ("replicated-job", "{cron: '@daily', time_zone: Asia/Tokyo, overlap: queue, timeout: 1h}")).spec
    expected = ScheduleConfig(cron="@daily", time_zone="Asia/Tokyo", overlap=OVERLAP_QUEUE, timeout_ms=3_600_000)
    assert stack.services[0].schedule == load(export_stack(stack)).spec.services[0].schedule == expected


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
