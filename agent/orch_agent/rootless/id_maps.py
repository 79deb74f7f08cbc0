"""Builds the user namespace's ID maps. Root maps to the user, and other IDs map to the user's subordinate IDs."""

import os
import pwd
import shlex
import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path

from orch_agent.rootless import RootlessError

_MAP_WAIT_S = 10.0


@dataclass(frozen=True, slots=True)
class Range:
    """A range of subordinate user or group IDs on the host, from `first` to `first + count - 1`."""

    first: int
    count: int


def delegated(path: Path, uid: int) -> list[Range]:
    """Returns the ranges that a subuid(5) file delegates to a user, by name or UID."""
    try:
        names = {str(uid), pwd.getpwuid(uid).pw_name}
    except KeyError:
        names = {str(uid)}
    try:
        lines = path.read_text().splitlines()
    except OSError:
        return []
    ranges = []
    for line in lines:
        owner, _, numbers = line.strip().partition(":")
        first, _, count = numbers.partition(":")
        if owner not in names:
            continue
        are_numbers = first.isdigit() and count.isdigit()
        if are_numbers and int(count) > 0:
            ranges.append(Range(int(first), int(count)))
    return ranges


def map_arguments(own: int, ranges: list[Range]) -> list[str]:
    """Returns the arguments for newuidmap(1): ID 0 maps to the user, and IDs from 1 map to the delegated ranges."""
    arguments = ["0", str(own), "1"]
    inside = 1
    for entry in ranges:
        arguments += [str(inside), str(entry.first), str(entry.count)]
        inside += entry.count
    return arguments


def check() -> tuple[list[str], list[str]]:
    """Checks that the host can map subordinate IDs, and returns the arguments for newuidmap and newgidmap.

    Raises:
        RootlessError: either tool is not installed, or the user has no subordinate IDs.
    """
    for tool in ("newuidmap", "newgidmap"):
        if shutil.which(tool) is None:
            raise RootlessError(
                f"cannot map users: {tool} is not installed; install it (Debian and Ubuntu: apt install uidmap)"
            )
    uid = os.getuid()
    maps = []
    for file, own in (("/etc/subuid", uid), ("/etc/subgid", os.getgid())):
        ranges = delegated(Path(file), uid)
        if not ranges:
            name = _name(uid)
            raise RootlessError(
                f"cannot map users: {file} has no subordinate IDs for {name}; as root run: usermod "
                f"--add-subuids 100000-165535 --add-subgids 100000-165535 {shlex.quote(name)}"
            )
        maps.append(map_arguments(own, ranges))
    return maps[0], maps[1]


def write(pid: int, users: list[str], groups: list[str]) -> None:
    """Writes the ID maps of a process's user namespace.

    Raises:
        RootlessError: newuidmap or newgidmap failed.
    """
    for tool, arguments in (("newuidmap", users), ("newgidmap", groups)):
        done = subprocess.run(
            [tool, str(pid), *arguments], capture_output=True, text=True, timeout=_MAP_WAIT_S, check=False
        )
        if done.returncode != 0:
            raise RootlessError(
                f"cannot map users: {tool} failed with {done.stderr.strip()!r}; check /etc/subuid and "
                f"/etc/subgid, and that {tool} is setuid root or has its file capability"
            )


def _name(uid: int) -> str:
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return str(uid)
