"""The highest ulimits that a user with a stack prefix may set for tasks and build steps."""

from __future__ import annotations

from typing import Final

from orch_proto import defaults

#: Higher values let a process pin the node's memory or take priority over others; see getrlimit(2).
_CEILINGS: Final = {
    "memlock": defaults.LIMITED_USER_LOCKED_BYTES,
    "msgqueue": defaults.LIMITED_USER_LOCKED_BYTES,
    "nice": 20,  # the lowest nice value is 20 minus the limit
    "rtprio": 0,
}


def excessive_ulimit(name: str, soft: int, hard: int) -> str:
    """Describes a ulimit that is above its ceiling, or returns an empty string. Negative values mean unlimited."""
    ceiling = _CEILINGS.get(name.lower())
    if ceiling is None or all(0 <= value <= ceiling for value in (soft, hard)):
        return ""
    return f"a ulimit {name.lower()} above {ceiling}"
