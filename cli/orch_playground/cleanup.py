"""Finds and removes the cgroups, mounts and directories of a playground or node."""

import contextlib
import os
import re
import shutil
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from orch_playground import tools
from orch_playground.processes import ProcessId, identify

_MOUNTS: Final = Path("/proc/self/mountinfo")
_POLL_S: Final = 0.02
_THAWING: Final = {"freezer.state": "THAWED", "cgroup.freeze": "0"}
_CGROUP_TIMEOUT_S: Final = 10.0


def unescape(field: str) -> str:
    """Decodes the octal escapes in a mountinfo path (proc(5))."""
    return re.sub(r"\\([0-7]{3})", lambda match: chr(int(match[1], 8)), field)


def mounts_under(table: str, roots: tuple[Path, ...]) -> list[str]:
    """Returns the mount points at or below ``roots`` in a mountinfo table, newest first."""
    prefixes = tuple(str(root) for root in roots)
    points = [unescape(line.split(" ")[4]) for line in table.splitlines()]
    return [
        point
        for point in reversed(points)
        if any(point == prefix or point.startswith(f"{prefix}/") for prefix in prefixes)
    ]


def device_mounted_at(point: Path) -> Path | None:
    """Returns the sysfs directory of the block device that is mounted at ``point``, or None if nothing is."""
    wanted = os.path.realpath(point.parent) + "/" + point.name
    for line in reversed(_MOUNTS.read_text(encoding="utf-8").splitlines()):
        left, _, right = line.partition(" - ")
        if unescape(left.split(" ")[4]) == wanted:
            return Path("/sys/block", Path(right.split(" ")[1]).name)
    return None


def cgroup_directories(cgroup: str) -> list[Path]:
    """Returns a cgroup's directory in every hierarchy that contains it.

    Args:
        cgroup: The path relative to the hierarchy root.
    """
    directories = []
    for line in _MOUNTS.read_text(encoding="utf-8").splitlines():
        left, _, right = line.partition(" - ")
        if right.split(" ")[0] in {"cgroup", "cgroup2"}:
            directory = Path(unescape(left.split(" ")[4])) / cgroup.lstrip("/")
            if directory.is_dir():
                directories.append(directory)
    return directories


def processes_in_cgroups(cgroup: str) -> Iterator[ProcessId]:
    """Yields every process in a cgroup subtree, and thaws frozen cgroups so that their processes can be killed."""
    for root in cgroup_directories(cgroup):
        for directory, _, files in os.walk(root):
            for name in _THAWING.keys() & set(files):
                with contextlib.suppress(OSError):
                    Path(directory, name).write_text(_THAWING[name], encoding="ascii")
            try:
                pids = Path(directory, "cgroup.procs").read_text(encoding="ascii").split()
            except OSError:
                continue
            for pid in pids:
                if identity := identify(int(pid)):
                    yield identity


def remove_cgroups(cgroup: str) -> list[Path]:
    """Removes a cgroup subtree from every hierarchy. Returns the cgroups that could not be removed."""
    deadline = time.monotonic() + _CGROUP_TIMEOUT_S
    while True:
        remaining = []
        for root in cgroup_directories(cgroup):
            for directory, _, _ in os.walk(root, topdown=False):
                try:
                    Path(directory).rmdir()
                except FileNotFoundError:
                    continue
                except OSError:
                    # The cgroup stays busy until the kernel has released recently killed processes.
                    remaining.append(Path(directory))
        if not remaining or time.monotonic() > deadline:
            return remaining
        time.sleep(_POLL_S)


def unmount_under(*roots: Path) -> list[str]:
    """Unmounts everything at or below ``roots``. Returns the mount points that remain."""
    for point in mounts_under(_MOUNTS.read_text(encoding="utf-8"), roots):
        subprocess.run([tools.find("umount"), "--lazy", point], capture_output=True, check=False)
    return mounts_under(_MOUNTS.read_text(encoding="utf-8"), roots)


def remove_directories(*roots: Path) -> list[str]:
    """Unmounts and removes directory trees. Returns the mount points that prevented removal."""
    still_mounted = unmount_under(*roots)
    if still_mounted:
        # Removing the directories now would delete files inside the mounts.
        return still_mounted
    for root in roots:
        with contextlib.suppress(FileNotFoundError):
            shutil.rmtree(root)
    return []
