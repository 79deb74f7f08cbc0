"""Device nodes, and the cgroup rules that decide which of them a container may open."""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from orch_runtime.config.checks import MAX_ID, check_count, check_range, normal_path
from orch_runtime.errors import InvalidConfig

MAX_DEVICES = 1024
_FILE_TYPES = {"c": stat.S_IFCHR, "b": stat.S_IFBLK}
_RULE = re.compile(r"(allow|deny) [abc] (\*|[0-9]{1,9}):(\*|[0-9]{1,9}) [rwm]+")


@dataclass(frozen=True, slots=True)
class DeviceNode:
    """A device node that is created in a container."""

    path: str
    #: "c" for a character device, "b" for a block device.
    kind: str
    major: int
    minor: int
    mode: int = 0o666
    uid: int = 0
    gid: int = 0

    @property
    def identity(self) -> str:
        """The device's type and its major and minor numbers, such as "c 1:3"."""
        return f"{self.kind} {self.major}:{self.minor}"

    def allow_rule(self, access: str) -> str:
        """Returns the device cgroup rule that allows access to this device.

        `access` is any combination of r (read), w (write) and m (mknod).
        """
        return f"allow {self.identity} {access}"


def device_at(path: Path, target: str) -> DeviceNode | None:
    """Returns a DeviceNode that exposes the host's device `path` at `target` in a container.

    Returns None if `path` is not a device.
    """
    try:
        status = path.stat()
    except OSError:
        return None
    if not (stat.S_ISCHR(status.st_mode) or stat.S_ISBLK(status.st_mode)):
        return None
    return DeviceNode(
        path=target,
        kind="c" if stat.S_ISCHR(status.st_mode) else "b",
        major=os.major(status.st_rdev),
        minor=os.minor(status.st_rdev),
        mode=stat.S_IMODE(status.st_mode),
        uid=status.st_uid,
        gid=status.st_gid,
    )


def device_plan(node: DeviceNode) -> list[str | int]:
    """Validates a device node and returns it as [path, mode, major, minor, uid, gid] for a container's plan.

    The mode includes the file type. Raises InvalidConfig if a field is invalid.
    """
    where = f"device {node.path}"
    if node.kind not in _FILE_TYPES:
        raise InvalidConfig(where, f"must be of type c or b, not {node.kind!r}")
    path = normal_path(where, node.path)
    check_range(f"major number of {where}", node.major, 0, 1 << 20)
    check_range(f"minor number of {where}", node.minor, 0, 1 << 20)
    check_range(f"mode of {where}", node.mode, 0, 0o7777)
    check_range(f"owner of {where}", node.uid, 0, MAX_ID)
    check_range(f"group of {where}", node.gid, 0, MAX_ID)
    return [path, _FILE_TYPES[node.kind] | node.mode, node.major, node.minor, node.uid, node.gid]


def check_device_rules(rules: Sequence[str]) -> None:
    """Validates device cgroup rules, and raises InvalidConfig if one is malformed or there are too many."""
    check_count("device rules", rules, MAX_DEVICES)
    for rule in rules:
        if not _RULE.fullmatch(rule):
            raise InvalidConfig("device rules", f"{rule!r} must have the form 'allow c 1:3 rwm'")
