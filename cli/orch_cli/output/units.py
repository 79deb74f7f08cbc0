"""Formats times and sizes as Docker does."""

from __future__ import annotations

import time
from typing import Final

_MINUTE: Final = 60
_HOUR: Final = 3600
_DAY: Final = 86_400


def format_duration(seconds: float) -> str:
    """Formats a duration in a single unit: ``5 seconds``, ``About a minute``, ``3 hours``.

    A negative duration, caused by clock skew, is treated as zero.
    """
    whole = int(seconds)
    if whole < 1:
        return "Less than a second"
    if whole < _MINUTE:
        return "1 second" if whole == 1 else f"{whole} seconds"
    minutes = whole // _MINUTE
    if minutes < 60:
        return "About a minute" if minutes == 1 else f"{minutes} minutes"
    hours = int(seconds / _HOUR + 0.5)
    if hours < 48:
        return "About an hour" if hours == 1 else f"{hours} hours"
    days = whole // _DAY
    for limit, size, name in ((14, 1, "days"), (60, 7, "weeks"), (730, 30, "months")):
        if days < limit:
            return f"{days // size} {name}"
    return f"{days // 365} years"


def format_ago(unix_ms: int, now_ms: int | None = None) -> str:
    """Formats a time relative to ``now_ms``, such as ``3 minutes ago``. Returns an empty string for 0."""
    if not unix_ms:
        return ""
    now_ms = now_ms if now_ms is not None else time.time_ns() // 1_000_000
    return f"{format_duration((now_ms - unix_ms) / 1000)} ago"


def format_time(unix_ms: int) -> str:
    """Formats a time as RFC 3339 in UTC. Returns an empty string for 0."""
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(unix_ms / 1000)) if unix_ms else ""


def format_size(size_bytes: int) -> str:
    """Formats a size in decimal units with three significant digits, such as ``1.23MB``."""
    value = float(size_bytes)
    for unit in ("B", "kB", "MB", "GB", "TB"):
        if value < 1000 or unit == "TB":
            return f"{value:.3g}{unit}" if value < 1000 else f"{value:.0f}{unit}"
        value /= 1000
    raise AssertionError("unreachable")


def format_memory(size_bytes: int) -> str:
    """Formats a size in binary units, such as ``64MiB`` or ``1.5GiB``."""
    value = float(size_bytes)
    for unit in ("B", "KiB", "MiB", "GiB"):
        if value < 1024:
            return f"{value:.4g}{unit}"
        value /= 1024
    return f"{value:.4g}TiB"


def format_elapsed(seconds: float) -> str:
    """Formats a duration compactly: ``0.4s``, ``12s``, ``2m05s``."""
    if seconds < 10:
        return f"{seconds:.1f}s"
    if seconds < 60:
        return f"{seconds:.0f}s"
    return f"{int(seconds) // 60}m{int(seconds) % 60:02d}s"
