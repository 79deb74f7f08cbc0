"""Checks cron expressions and computes their due times. Daylight saving follows the rules of Debian's cron."""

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
#: The syntax of a time zone name. The leading capital excludes files such as ``localtime``, which differ between
#: managers.
_ZONE: Final = re.compile(r"[A-Z][A-Za-z0-9_+/-]*")
#: If a daylight saving change skips every match of a schedule for this many years in a row, the schedule is taken to be
#: never due.
_SKIPPED_YEARS: Final = 4
#: A time in 2039, when only a zone's permanent rules apply. It is fixed, so that all managers decide alike.
_LATER_MS: Final = 2**41
#: The next due time of a schedule that is never due.
NEVER_MS: Final = 2**46


def due_times(schedule: ScheduleConfig, after_ms: int) -> Iterator[int]:
    """Yields the due times of a valid schedule that are later than `after_ms`, as Unix time in milliseconds."""
    start = datetime.fromtimestamp(after_ms // 1000, _zone(schedule.time_zone))
    cron = _SHORTHANDS.get(schedule.cron, schedule.cron)
    # A job with "*" as its minute or hour follows the wall clock through a daylight saving change. A job with a fixed
    # time runs exactly once.
    is_interval = any(field.startswith("*") for field in cron.split()[:2])
    matches = _shown_by_the_clock(cron, start) if is_interval else CronSim(cron, start)
    for due in matches:
        due_ms = int(due.timestamp()) * 1000
        # cronsim returns the same time twice if several matches fall into a skipped hour, and returns earlier times
        # within a repeated hour.
        if due_ms > after_ms:
            after_ms = due_ms
            yield due_ms


def _shown_by_the_clock(cron: str, start: datetime) -> Iterator[datetime]:
    """Yields the times, in UTC, at which the wall clock in the time zone of `start` matches a cron expression.

    At a daylight saving change, a match is yielded twice in a repeated hour and not at all in a skipped hour. The first
    results may be before `start`. cronsim's own search is not used for this, because it misses matches where the clock
    does not change from one full hour to another.
    """
    repeats: list[datetime] = []
    skipped_years: set[int] = set()
    set_back = timedelta(seconds=start.replace(fold=1).timestamp() - start.timestamp())
    for shown in CronSim(cron, start.replace(tzinfo=None) - set_back):
        first, second = (shown.replace(tzinfo=start.tzinfo, fold=fold).astimezone(UTC) for fold in (0, 1))
        while repeats and repeats[0] < first:
            yield repeats.pop(0)
        if first <= second:  # in a skipped hour, fold 0 is later than fold 1 (PEP 495)
            skipped_years.clear()
            yield first
        else:
            skipped_years.add(shown.year)
            if len(skipped_years) > _SKIPPED_YEARS:
                return
        if first < second:
            repeats.append(second)


def timing_problems(cron: str, zone: str) -> Iterator[tuple[str, str]]:
    """Yields (field name, error message) for an invalid cron expression or time zone of a schedule."""
    if reason := _invalid_cron_reason(_SHORTHANDS.get(cron, cron)):
        advice = 'write minute, hour, day, month and weekday, such as "0 3 * * *", or a shorthand such as "@daily"'
        yield "cron", f"{cron!r} is not a valid cron expression ({reason}): {advice}"
    try:
        _zone(zone)
    except ZoneInfoNotFoundError, ValueError, OSError:
        yield "time_zone", f"{zone!r} is not a known time zone: write a name such as Europe/Berlin or UTC"
        return
    if zone and not reason and not any(due_times(ScheduleConfig(cron=cron, time_zone=zone), _LATER_MS)):
        yield "cron", f"{cron!r} is never due, because the clock skips that hour in {zone}: choose another"


def _invalid_cron_reason(cron: str) -> str:
    if len(cron.split()) != 5:
        return "it needs five fields"
    try:
        return "" if next(CronSim(cron, datetime.fromtimestamp(0, UTC)), None) else "it is never due"
    except (CronSimError, AssertionError) as error:  # cronsim fails an assertion on a step after "#"
        return str(error).lower() or "bad day-of-week"


def _zone(name: str) -> tzinfo:
    if name and not _ZONE.fullmatch(name):
        raise ZoneInfoNotFoundError(name)
    return ZoneInfo(name) if name else UTC
