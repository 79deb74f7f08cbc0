"""The subset of libmount's Python binding that crun's tests use. Not every distribution packages it."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True)
class FileSystem:
    """The mount options and file system options of a mountinfo entry."""

    target: str
    vfs_options: str
    fs_options: str


class Table:
    """The mounts that a copy of /proc/PID/mountinfo lists."""

    def __init__(self, path: str) -> None:
        self._mounts = []
        for line in Path(path).read_text(encoding="utf-8").splitlines():
            own, _, filesystem = line.partition(" - ")
            fields = own.split()
            if len(fields) >= 6:
                self._mounts.append(FileSystem(fields[4], fields[5], filesystem.split()[-1]))

    def find_target(self, target: str) -> FileSystem | None:
        """Returns the topmost mount at a path."""
        return next((found for found in reversed(self._mounts) if found.target == target), None)
