"""Helpers shared by commands: parsing filters and times, and acting on several objects."""

from __future__ import annotations

import re
import sys
from collections.abc import Awaitable, Callable, Collection, Sequence
from datetime import UTC, datetime

from orch import OrchError
from orch_cli.errors import EXIT_ERROR, EXIT_OK, UsageError, format_error
from orch_proto.control_pb2 import Filter
from orch_proto.types_pb2 import ObjectKind
from orch_support.text import did_you_mean
from orch_support.units import parse_duration_ms

_TIME = re.compile(r"\d{4}-\d\d-\d\d(?:T\d\d:\d\d(?::\d\d(?:\.\d+)?)?(?:Z|[+-]\d\d:?\d\d)?)?")


def kind_name(kind: ObjectKind.ValueType) -> str:
    """Returns ``service`` for OBJECT_KIND_SERVICE."""
    return ObjectKind.Name(kind).removeprefix("OBJECT_KIND_").lower()


def parse_filters(values: Sequence[str], known: Collection[str]) -> list[Filter]:
    """Parses ``KEY=VALUE`` options into filters. Values of the same key are ORed.

    Raises:
        UsageError: an option is malformed or has an unknown key.
    """
    found: dict[str, list[str]] = {}
    for text in values:
        key, equals, value = text.partition("=")
        if not equals:
            raise UsageError(f"invalid filter {text!r}", "it has no =", "use KEY=VALUE")
        if key not in known:
            hint = did_you_mean(key, known) or f"known: {', '.join(sorted(known))}"
            raise UsageError(f"the filter {key!r} is not supported by this command", "", hint)
        found.setdefault(key, []).append(value)
    return [Filter(key=key, values=items) for key, items in found.items()]


def parse_pairs(values: Sequence[str], what: str) -> dict[str, str]:
    """Parses ``NAME=VALUE`` options. A bare name gets an empty value.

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


def parse_time_ms(text: str, now_ms: int) -> int:
    """Parses RFC 3339, Unix seconds or a duration before now into Unix milliseconds. An empty string gives 0.

    Raises:
        UsageError: the text is in none of these formats.
    """
    if not text:
        return 0
    if re.fullmatch(r"\d+(\.\d+)?", text):
        return int(float(text) * 1000)
    if _TIME.fullmatch(text):
        try:
            parsed = datetime.fromisoformat(text)
        except ValueError as error:
            raise UsageError(f"invalid time {text!r}", str(error), "use 2026-01-31T12:00:00Z, or 10m") from error
        return int((parsed if parsed.tzinfo else parsed.replace(tzinfo=UTC)).timestamp() * 1000)
    try:
        return now_ms - parse_duration_ms(text)
    except ValueError as error:
        raise UsageError(f"invalid time {text!r}", str(error), "use 2026-01-31T12:00:00Z, or 10m") from error


async def for_each(references: Sequence[str], work: Callable[[str], Awaitable[None]]) -> int:
    """Runs ``work`` for every reference, printing errors as they occur. Returns `EXIT_ERROR` if any failed."""
    status = EXIT_OK
    for reference in references:
        try:
            await work(reference)
        except OrchError as error:
            print(format_error(error.what, error.why, error.advice), file=sys.stderr)
            status = EXIT_ERROR
    return status


def note(text: str) -> None:
    """Prints a message to standard error."""
    print(text, file=sys.stderr)
