"""The ulimits that a team may set for tasks and build steps."""

from typing import Final

from orch_proto import defaults

#: The ulimits that may have any value. They affect only the container's own processes, or its cgroup limits the same
#: resource.
_ANY_VALUE: Final = frozenset(
    {"as", "core", "cpu", "data", "fsize", "locks", "nproc", "rss", "rttime", "sigpending", "stack"}
)
#: The highest value that a team may set for each other ulimit. Higher values let a process pin the node's memory or
#: take priority over other processes; see getrlimit(2).
_CEILINGS: Final = {
    "memlock": defaults.TEAM_LOCKED_BYTES,
    "msgqueue": defaults.TEAM_LOCKED_BYTES,
    "nice": 20,  # the lowest nice value is 20 minus the limit
    "nofile": 1 << 20,  # Linux's default for fs.nr_open
    "rtprio": 0,
}


def excessive_ulimit(name: str, soft: int, hard: int) -> str:
    """Returns a description of a ulimit that a team may not set, or an empty string if it is allowed.

    Negative values of `soft` and `hard` mean unlimited.
    """
    if name.isascii():  # `lower` can turn a non-ASCII letter into an ASCII letter, such as the Kelvin sign into k.
        name = name.lower()
    if name in _ANY_VALUE:
        return ""
    if name not in _CEILINGS:
        return f"the unknown ulimit {name!r}"
    ceiling = _CEILINGS[name]
    if 0 <= soft <= ceiling and 0 <= hard <= ceiling:
        return ""
    return f"a ulimit {name} above {ceiling}"
