"""Parses durations, times, sizes, percentages and CPU counts in the notation of Compose and Docker.

The parsers raise ``ValueError`` with a user-facing message.
"""

import math
import re
from datetime import datetime
from decimal import Decimal
from typing import Final

# The digits are limited because converting a long number takes quadratic time.
_DURATION_PART = re.compile(r"(\d{1,40}(?:\.\d*)?|\.\d+)(ns|us|µs|μs|ms|s|m|h|d|w)", re.ASCII)
_NANOSECONDS: Final = {
    "ns": 1,
    "us": 1_000,
    "µs": 1_000,
    "μs": 1_000,
    "ms": 1_000_000,
    "s": 1_000_000_000,
    "m": 60_000_000_000,
    "h": 3_600_000_000_000,
    "d": 86_400_000_000_000,
    "w": 604_800_000_000_000,
}
_UNIX_SECONDS = re.compile(r"\d{1,11}(?:\.\d+)?", re.ASCII)
_DATE = re.compile(r"\d{4}-", re.ASCII)
_SIZE = re.compile(r"(\d{1,40}(?:\.\d+)?|\.\d+) ?([kmgtpKMGTP]?)(?:[iI]?[bB])?", re.ASCII)
_POWERS: Final = {"": 0, "k": 1, "m": 2, "g": 3, "t": 4, "p": 5}
MAX_INT64: Final = 2**63 - 1
MAX_UINT32: Final = 2**32 - 1


def parse_duration_ns(text: str) -> int:
    """Converts ``1m30s``, ``1.5s`` or ``1d`` to nanoseconds, rounding up."""
    if text == "0":
        return 0
    if text.startswith("-"):
        raise ValueError("a duration cannot be negative")
    position = 0
    total = Decimal(0)
    while position < len(text):
        match = _DURATION_PART.match(text, position)
        if match is None:
            break
        total += Decimal(match.group(1)) * _NANOSECONDS[match.group(2)]
        position = match.end()
    if position == 0 or position != len(text):
        raise ValueError("a duration needs a number and a unit for each part, such as 10s, 1m30s, 500ms, 2h")
    if total > MAX_INT64:
        raise ValueError("the duration is too long")
    return math.ceil(total)


def parse_duration_ms(text: str) -> int:
    """Converts a duration such as ``1m30s`` to whole milliseconds. A non-zero duration is at least 1 ms."""
    nanoseconds = parse_duration_ns(text)
    return max(nanoseconds // 1_000_000, 1) if nanoseconds else 0


def parse_size_bytes(text: str) -> int:
    """Converts ``64M``, ``1.5g``, ``50 MiB`` or a plain number to bytes. Units are powers of 1024."""
    match = _SIZE.fullmatch(text)
    if match is None:
        raise ValueError("a size is a number followed by b, k, m, g, t or p, such as 64M or 1.5g")
    size = int(Decimal(match.group(1)) * 1024 ** _POWERS[match.group(2).lower()])
    if size > MAX_INT64:
        raise ValueError("the size is too large")
    return size


def parse_nano_cpus(text: str) -> int:
    """Converts ``0.5``, ``2`` or ``1/2`` to billionths of a CPU."""
    try:
        if "/" in text:
            upper, _, lower = text.partition("/")
            value = Decimal(upper) / Decimal(lower)
        else:
            value = Decimal(text)
    except ArithmeticError as error:
        raise ValueError("the CPU count must be a number such as 0.5 or 2") from error
    if not value.is_finite() or value < 0:
        raise ValueError("CPUs cannot be negative or infinite")
    if value > MAX_INT64 // 1_000_000_000:
        raise ValueError("the CPU count is too large")
    return int(value * 1_000_000_000)


def parse_time_ms(text: str, now_ms: int) -> int:
    """Parses a point in time, given as Unix seconds, RFC 3339 or a duration before `now_ms`, to Unix milliseconds.

    A time without a UTC offset is taken as local time.
    """
    if _UNIX_SECONDS.fullmatch(text):
        return int(float(text) * 1000)
    if not _DATE.match(text):
        return now_ms - parse_duration_ms(text)
    return int(datetime.fromisoformat(text).timestamp() * 1000)


def format_duration_ms(milliseconds: int) -> str:
    """Formats milliseconds as a duration that `parse_duration_ms` can read, such as ``1m30s``."""
    parts = []
    rest = abs(milliseconds)
    for unit, size in (("h", 3_600_000), ("m", 60_000), ("s", 1000), ("ms", 1)):
        count, rest = divmod(rest, size)
        if count:
            parts.append(f"{count}{unit}")
    sign = "-" if milliseconds < 0 else ""
    return sign + ("".join(parts) or "0s")


def format_size_bytes(size_bytes: int) -> str:
    """Formats a size in bytes without rounding, in a form that `parse_size_bytes` can read, such as ``64M``."""
    for unit, size in (("T", 1 << 40), ("G", 1 << 30), ("M", 1 << 20), ("K", 1 << 10)):
        if size_bytes and not size_bytes % size:
            return f"{size_bytes // size}{unit}"
    return str(size_bytes)


def parse_share(text: str) -> float:
    """Converts a percentage such as ``10%`` to a number from 0 to 1. Raises ValueError for any other text."""
    match = re.fullmatch(r"([0-9]{1,3}(?:\.[0-9]{1,3})?) ?%|0", text.strip())
    if match is None or float(match[1] or 0) > 100:
        raise ValueError("expected a percentage from 0% to 100%, such as 10%")
    return float(match[1] or 0) / 100


def format_share(share: float) -> str:
    """Formats a number from 0 to 1 as a percentage, such as ``10%``. It is the inverse of `parse_share`."""
    return f"{round(share * 100, 3):g}%"
