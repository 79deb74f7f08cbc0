"""Reads the wall clock in Unix milliseconds, the unit of orch's stored timestamps."""

import time


def now_unix_ms() -> int:
    """Returns the milliseconds since the epoch."""
    return time.time_ns() // 1_000_000
