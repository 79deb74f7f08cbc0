"""Checks cron expressions and computes their due times. Daylight saving follows the rules of Debian's cron."""

from __future__ import annotations

import re
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta, tzinfo
from typing import Final
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from cronsim import CronSim, CronSimError

from orch_proto.specs_pb2 import ScheduleConfig

_SHORTHANDS: Final = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
}
#: The capital excludes files such as ``localtime``, which differ between managers.
_ZONE: Final = re.compile(r"[A-Z][A-Za-z0-9_+/-]*")
#: A schedule whose matches the clock skips in so many years running is tied to that change, and is never due.
_SKIPPED_YEARS: Final = 4
#: A time in 2039, when only a zone's lasting rules apply. It is fixed, so that all managers decide alike.
_LATER_MS: Final = 2**41
#: Stands for the next due time of a schedule that has none.
NEVER_MS: Final = 2**46


def due_times(schedule: ScheduleConfig, after_ms: int) -> Iterator[int]:
    """Yields the due times of a valid schedule that are later than `after_ms`, as Unix time in milliseconds."""
    start = datetime.fromtimestamp(after_ms // 1000, _zone(schedule.time_zone))
    cron = _SHORTHANDS.get(schedule.cron, schedule.cron)
    # With "*" as its minute or hour, a job follows the clock. One with a fixed time runs once when the clock changes.
    is_interval = any(field.startswith("*") for field in cron.split()[:2])
    matches = _shown_by_the_clock(cron, start) if is_interval else CronSim(cron, start)
    for due in matches:
        due_ms = int(due.timestamp()) * 1000
        # cronsim names a time twice if several fall into a skipped hour, and looks back within a repeated one.
        if due_ms > after_ms:
            after_ms = due_ms
            yield due_ms


def _shown_by_the_clock(cron: str, start: datetime) -> Iterator[datetime]:
    """Yields each match twice in a repeated hour, and none in a skipped one. The first may be before `start`.

    cronsim's own search passes over matches where the clock does not change from one full hour to another.
    """
    repeats: list[datetime] = []
    skipped_years: set[int] = set()
    set_back = timedelta(seconds=start.replace(fold=1).timestamp() - start.timestamp())
    for shown in CronSim(cron, start.replace(tzinfo=None) - set_back):
        first, second = (shown.replace(tzinfo=start.tzinfo, fold=fold).astimezone(UTC) for fold in (0, 1))
        while repeats and repeats[0] < first:
            yield repeats.pop(0)
        if first <= second:  # in a skipped hour, they are the other way round (PEP 495)
            skipped_years.clear()
            yield first
        else:
            skipped_years.add(shown.year)
            if len(skipped_years) > _SKIPPED_YEARS:
                return
        if first < second:
            repeats.append(second)


def timing_problems(cron: str, zone: str) -> Iterator[tuple[str, str]]:
    """Yields the field and the problem of a wrong cron expression or time zone."""
    if reason := _invalid_cron_reason(_SHORTHANDS.get(cron, cron)):
        advice = 'write minute, hour, day, month and weekday, such as "0 3 * * *", or a shorthand such as "@daily"'
        yield "cron", f"{cron!r} is not a valid cron expression ({reason}): {advice}"
    try:
        _zone(zone)
    except (ZoneInfoNotFoundError, ValueError, OSError):
        yield "time_zone", f"{zone!r} is not a known time zone: write a name such as Europe/Berlin or UTC"
        return
    if zone and not reason and not any(due_times(ScheduleConfig(cron=cron, time_zone=zone), _LATER_MS)):
        yield "cron", f"{cron!r} is never due, because the clock skips that hour in {zone}: choose another"


def _invalid_cron_reason(cron: str) -> str:
    if len(cron.split()) != 5:
        return "it needs five fields"
    try:
        return "" if next(CronSim(cron, datetime.fromtimestamp(0, UTC)), None) else "it is never due"
    except (CronSimError, AssertionError) as error:  # cronsim asserts on a step after "#"
        return str(error).lower() or "bad day-of-week"


def _zone(name: str) -> tzinfo:
    if name and not _ZONE.fullmatch(name):
        raise ZoneInfoNotFoundError(name)
    return ZoneInfo(name) if name else UTC
