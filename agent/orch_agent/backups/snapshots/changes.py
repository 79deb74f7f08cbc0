"""Finds the files of a copy that may differ from the volume's.

rsync compares sizes and modification times. That misses writes to mapped pages, programs that restore the time, and
directories that have swapped names. So whatever may have changed is removed from the copy, and rsync fills the gaps.
Memory grows only with the number of directories.
"""

import os
import stat
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from orch_images import files

#: File times can have steps of a second, and a write sets them before its data arrives.
_MARGIN_NS: Final = 2 * 10**9


@dataclass(slots=True)
class TreeSize:
    """The size of a directory's files. Hard links count once."""

    apparent_bytes: int = 0
    hole_bytes: int = 0

    def add(self, status: os.stat_result) -> None:
        """Counts one name of a file."""
        if stat.S_ISREG(status.st_mode):
            names = max(status.st_nlink, 1)
            self.apparent_bytes += status.st_size // names
            self.hole_bytes += max(status.st_size - status.st_blocks * 512, 0) // names

    @property
    def is_sparse(self) -> bool:
        """Whether the holes are worth keeping. To keep them, rsync writes everything in pieces of 1 KiB."""
        return self.hole_bytes > self.apparent_bytes // 10

    @property
    def copy_bytes(self) -> int:
        """Roughly the disk space that a copy needs."""
        return self.apparent_bytes - self.hole_bytes if self.is_sparse else self.apparent_bytes


class Baseline:
    """A volume just before it is copied.

    Args:
        source: the volume's directory.
        untracked_devices: the result of `memory_devices`.
    """

    def __init__(self, source: str, untracked_devices: Collection[int]) -> None:
        self._source = source
        self._untracked_devices = untracked_devices
        self._unix_ns = time.time_ns()
        self._monotonic_ns = time.monotonic_ns()
        self._directories: set[int] = set()
        self.size = TreeSize()
        file_systems = {os.lstat(source).st_dev: source}
        for path, status in _statuses(source):
            self.size.add(status)
            if stat.S_ISDIR(status.st_mode):
                self._directories.add(hash((path, status.st_ino)))
                file_systems.setdefault(status.st_dev, path)
        # Writeback protects mapped pages again, so that the next write to one of them changes the file's ctime.
        for path in file_systems.values():
            files.sync_tree(Path(path))

    def remove_changed(self, copy: str) -> None:
        """Removes from a copy all that may have changed in the volume since this baseline."""
        elapsed_ns = time.monotonic_ns() - self._monotonic_ns
        since_ns = min(self._unix_ns, time.time_ns() - elapsed_ns) - _MARGIN_NS  # the clock may have been set back
        for entry in entries_below(copy):
            original = self._source + entry.path.removeprefix(copy)
            if not self._is_unchanged(original, since_ns, was_directory=entry.is_dir(follow_symlinks=False)):
                files.remove_tree(Path(entry.path))

    def _is_unchanged(self, path: str, since_ns: int, *, was_directory: bool) -> bool:
        try:
            status = os.lstat(path)
        except OSError:
            return False
        if stat.S_ISDIR(status.st_mode) != was_directory:
            return False
        if was_directory:
            return hash((path, status.st_ino)) in self._directories  # a rename leaves the ctimes below it alone
        return status.st_ctime_ns < since_ns and status.st_dev not in self._untracked_devices


def memory_devices() -> set[int]:
    """Returns the file systems that have no writeback. There, a write to a mapped page changes no time."""
    devices = set()
    for line in Path("/proc/self/mountinfo").read_bytes().split(b"\n")[:-1]:
        if line.partition(b" - ")[2].startswith((b"tmpfs ", b"ramfs ")):
            major, minor = line.split(b" ")[2].split(b":")
            devices.add(os.makedev(int(major), int(minor)))
    return devices


def apparent_bytes(directory: str) -> int:
    """Returns the size of a directory's files, with their holes."""
    size = TreeSize()
    for _, status in _statuses(directory):
        size.add(status)
    return size.apparent_bytes


def _statuses(top: str) -> Iterator[tuple[str, os.stat_result]]:
    """Yields the paths below a directory with their status. It skips what a task removes or replaces meanwhile."""
    for entry in entries_below(top, on_error=lambda _error: None):
        with suppress(OSError):
            yield entry.path, entry.stat(follow_symlinks=False)


def _raise_unless_removed(error: OSError) -> None:
    if not isinstance(error, FileNotFoundError):
        raise error


def entries_below(
    top: str, *, on_error: Callable[[OSError], None] = _raise_unless_removed
) -> Iterator[os.DirEntry[str]]:
    """Yields everything below a directory, parents first. Unlike `os.walk`, it keeps no listing in memory."""
    waiting = [top]
    while waiting:
        try:
            with os.scandir(waiting.pop()) as entries:
                for entry in entries:
                    if entry.is_dir(follow_symlinks=False):
                        waiting.append(entry.path)
                    yield entry
        except OSError as error:
            on_error(error)
