"""Formats times and sizes as Docker does."""

import time

from orch_support.clock import now_unix_ms
from orch_support.text import format_duration


def format_ago(unix_ms: int, now_ms: int | None = None) -> str:
    """Formats a time relative to ``now_ms``, such as ``3 minutes ago``. Returns an empty string for 0."""
    if not unix_ms:
        return ""
    now_ms = now_ms if now_ms is not None else now_unix_ms()
    return f"{format_duration((now_ms - unix_ms) / 1000)} ago"


def format_time(unix_ms: int) -> str:
    """Formats a time as RFC 3339 in UTC. Returns an empty string for 0."""
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(unix_ms / 1000)) if unix_ms else ""


def format_size(size_bytes: int) -> str:
    """Formats a size in decimal units with three significant digits, such as ``1.23MB``."""
    value = float(size_bytes)
    for unit in ("B", "kB", "MB", "GB"):
        if value < 999.5:  # A larger value would be printed as 1e+03.
            return f"{value:.3g}{unit}"
        value /= 1000
    return f"{value:.3g}TB" if value < 999.5 else f"{value:.0f}TB"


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
