"""Parsers for option values that several commands share: ``NAME=VALUE`` pairs, times and durations."""

import os
from collections.abc import Sequence

from orch_cli.errors import UsageError
from orch_model.services.modes import JOB_MODES
from orch_proto.specs_pb2 import ServiceSpec
from orch_support.clock import now_unix_ms
from orch_support.units import parse_duration_ms, parse_time_ms


def split_pairs(entries: Sequence[str], separator: str = "=") -> dict[str, str]:
    """Builds a dict by splitting each entry at its first separator, without any validation."""
    parts = (entry.partition(separator) for entry in entries)
    return {name: value for name, _, value in parts}


def parse_pairs(values: Sequence[str], what: str) -> dict[str, str]:
    """Parses ``NAME=VALUE`` options into a dict. A name without ``=`` gets an empty value.

    `what` names the kind of pair in the error message, such as "label".

    Raises:
        UsageError: a name is missing.
    """
    result = {}
    for text in values:
        name, _, value = text.partition("=")
        if not name:
            raise UsageError(f"invalid {what} {text!r}", "the name is missing", "use NAME=VALUE")
        result[name] = value
    return result


def parse_variables(values: Sequence[str], what: str) -> dict[str, str]:
    """Parses ``NAME[=VALUE]`` options for environment variables or build arguments into a dict.

    A name without ``=`` takes its value from the environment, and is skipped if it is not set there.
    """
    known = (text for text in values if "=" in text or text in os.environ)
    return parse_pairs([text if "=" in text else f"{text}={os.environ[text]}" for text in known], what)


def parse_time(text: str) -> int:
    """Parses a timestamp, or an age such as ``12h``, into Unix milliseconds. An empty text gives 0.

    Raises:
        UsageError: the text is not a valid time.
    """
    if not text:
        return 0
    try:
        return max(parse_time_ms(text, now_unix_ms()), 1)  # 0 would mean that no time was given
    except ValueError as error:
        advice = "use an age such as 12h, a local time such as 2026-01-31T22:00, or 2026-01-31T22:00Z for UTC"
        raise UsageError(f"invalid time {text!r}", str(error), advice) from error


def parse_time_range(since: str, until: str, what: str) -> tuple[int, int]:
    """Parses ``--since`` and ``--until`` into a pair of Unix milliseconds, with 0 for an omitted value.

    Raises:
        UsageError: a time is invalid, or the two are in the wrong order. `what` is the headline for the wrong order.
    """
    since_ms, until_ms = parse_time(since), parse_time(until)
    if 0 < until_ms < since_ms:
        raise UsageError(what, "--since is later than --until", "swap them, as in --since 12h --until 1h")
    return since_ms, until_ms


def set_default_monitor(services: Sequence[ServiceSpec], duration: str) -> None:
    """Sets the monitor period in the update and rollback settings of the services that specify none.

    The monitor period is how long a new task must stay up for its rollout to succeed. Jobs are skipped, and an empty
    `duration` changes nothing.

    Raises:
        UsageError: `duration` is not a valid duration.
    """
    if not duration:
        return
    try:
        period_ms = parse_duration_ms(duration)
    except ValueError as error:
        what = f"invalid monitor period {duration!r}"
        raise UsageError(what, str(error), "set ORCH_MONITOR, or a deploy's --monitor, to one such as 2s") from error
    for service in services:
        if service.mode.WhichOneof("mode") in JOB_MODES:
            continue
        for config in (service.update, service.rollback):
            if not config.HasField("monitor_ms"):
                config.monitor_ms = period_ms
