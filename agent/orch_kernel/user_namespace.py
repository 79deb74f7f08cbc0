"""Information about the user namespace of this process."""

from __future__ import annotations

# The identity map of the initial user namespace (user_namespaces(7)).
_WHOLE_RANGE = ["0", "0", "4294967295"]
_HIGHEST_GROUP = (1 << 31) - 1
_cached: list[bool] = []


def in_user_namespace() -> bool:
    """Returns whether this process runs in a user namespace other than the host's initial one.

    If so, it cannot create device nodes, and overlayfs needs the `userxattr` option.
    """
    if not _cached:
        try:
            with open("/proc/self/uid_map", encoding="ascii") as file:
                _cached.append(file.read().split() != _WHOLE_RANGE)
        except FileNotFoundError:
            _cached.append(False)  # The kernel was built without user namespaces.
    return _cached[0]


def highest_group() -> int:
    """Returns the highest group ID that is mapped in this process's user namespace.

    The kernel rejects unmapped IDs in sysctls such as net.ipv4.ping_group_range.
    """
    try:
        with open("/proc/self/gid_map", encoding="ascii") as file:
            ranges = [[int(number) for number in line.split()] for line in file]
    except FileNotFoundError:
        return _HIGHEST_GROUP
    highest = max((first + count - 1 for first, _, count in ranges), default=0)
    return min(highest, _HIGHEST_GROUP)
