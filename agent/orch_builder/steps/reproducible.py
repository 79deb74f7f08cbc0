"""Reproducible builds with SOURCE_DATE_EPOCH: later timestamps are clamped to its value.

Sources: the SOURCE_DATE_EPOCH specification at reproducible-builds.org; BuildKit's build-repro.md.
"""

import os
from datetime import UTC, datetime
from pathlib import Path

from orch_builder.errors import BuildError

EPOCH_ARG = "SOURCE_DATE_EPOCH"
_LATEST_S = 253_402_300_799  # the end of the year 9999, the latest time that RFC 3339 can express


def epoch_s(text: str) -> int | None:
    """Parses the value of SOURCE_DATE_EPOCH into seconds since 1970. Returns None if the value is empty.

    Raises:
        BuildError: the value is not a number of seconds.
    """
    if not text:
        return None
    is_short_number = text.isascii() and text.isdecimal() and len(text) <= 12
    if not is_short_number or int(text) > _LATEST_S:
        raise BuildError(f"{EPOCH_ARG}={text[:50]} is not a number of seconds since 1970; write e.g. 1700000000")
    return int(text)


def rfc3339(seconds: int) -> str:
    """Formats a Unix time for an image config."""
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def set_times(tree: Path, seconds: int, *, overwrite: bool) -> None:
    """Lowers every timestamp in a directory tree that is later than the Unix time `seconds` to that time.

    With `overwrite`, earlier timestamps are set to `seconds` too.
    """
    max_ns = seconds * 1_000_000_000
    for _, directories, names, parent in os.fwalk(tree):
        for name in (*directories, *names):
            if overwrite or os.lstat(name, dir_fd=parent).st_mtime_ns > max_ns:
                os.utime(name, ns=(max_ns, max_ns), dir_fd=parent, follow_symlinks=False)
