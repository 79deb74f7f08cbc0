"""Validation helpers for single container settings. Each raises InvalidConfig, naming the setting given as `where`."""

from __future__ import annotations

import posixpath
from collections.abc import Sized

from orch_runtime.errors import InvalidConfig

#: The highest user or group ID. The next one is -1, which system calls read as "leave unchanged".
MAX_ID = (1 << 32) - 2


def check_no_nul(where: str, *texts: str) -> None:
    """Raises InvalidConfig if a text contains a NUL character, at which the kernel would truncate it."""
    if any("\0" in text for text in texts):
        raise InvalidConfig(where, "must not contain a NUL character")


def check_range(where: str, value: int, low: int, high: int) -> None:
    """Raises InvalidConfig unless `value` is between `low` and `high`, inclusive."""
    if not low <= value <= high:
        raise InvalidConfig(where, f"must be between {low} and {high}, not {value}")


def check_count(where: str, entries: Sized, limit: int) -> None:
    """Raises InvalidConfig if a setting has more than `limit` entries."""
    if len(entries) > limit:
        raise InvalidConfig(where, f"has {len(entries)} entries; the limit is {limit}")


def normal_path(where: str, path: str) -> str:
    """Returns an absolute path in normalised form. Raises InvalidConfig if it is relative or contains `..`."""
    check_no_nul(where, path)
    if not path.startswith("/"):
        raise InvalidConfig(where, f"must be an absolute path, not {path!r}")
    if ".." in path.split("/"):
        raise InvalidConfig(where, f"must not contain '..': {path!r}")
    return "/" + posixpath.normpath(path).lstrip("/")  # normpath keeps two leading slashes
