"""Detects when a running container's writable layer exceeds its size limit. Works on any file system.

The container can modify the tree while it is being measured, so the walk uses file descriptors and never follows links.
"""

import contextlib
import itertools
import os
import stat
import time
from collections.abc import Generator, Iterator
from pathlib import Path

#: How often callers should check. Most checks cost one statvfs(2).
CHECK_INTERVAL_S = 1.0
#: Deeper nesting is treated as a violation, because the walk holds one file descriptor per level.
DEPTH_MAX = 256
_MEASURE_INTERVAL_S = 60.0
_BLOCK_BYTES = 512  # the unit of st_blocks (stat(2))
_ENTRY_BYTES = 4096  # the minimum charge per file, so that empty files cannot exhaust inodes
_SPARE_BYTES = 1 << 16  # A margin for what `reserve` cannot foresee, such as parent directories that are copied up.


class TooDeepError(Exception):
    """Raised when a directory tree is nested deeper than `DEPTH_MAX`."""


class LayerLimit:
    """Checks a running container's writable layer against a size limit.

    `upper` is the overlay's upper directory, and `pid` is the container's first process. Deleted files that the
    container keeps open count towards the limit.
    """

    def __init__(self, upper: str, pid: int, limit_bytes: int) -> None:
        """Starts watching; the first check measures the layer."""
        self._upper = upper
        self._pid = pid
        self._limit_bytes = limit_bytes
        self._room_bytes = 0
        self._free_bytes = 0
        self._measure_at_s = 0.0

    def is_due(self) -> bool:
        """Returns whether it is time to measure the layer again. Touches none of the container's files.

        A measurement is due once usage of the whole file system has grown by more than the layer had left under its
        limit. One is also due every minute, because deletions elsewhere can hide growth.
        """
        try:
            disk = os.statvfs(self._upper)
        except OSError:  # the container has exited
            return False
        free_bytes = disk.f_bfree * disk.f_frsize + disk.f_ffree * _ENTRY_BYTES
        self._room_bytes -= max(self._free_bytes - free_bytes, 0)
        self._free_bytes = free_bytes
        return self._room_bytes < 0 or time.monotonic() >= self._measure_at_s

    def violation(self) -> str:
        """Returns a message if the writable layer exceeds its limit, and "" otherwise.

        Measures the layer only if `is_due`, and returns "" if it is not. This call blocks.
        """
        if not self.is_due():
            return ""
        try:
            self._room_bytes = self._measure_room()
        except TooDeepError:
            return f"the writable layer has directories nested more than {DEPTH_MAX} levels deep"
        self._measure_at_s = time.monotonic() + _MEASURE_INTERVAL_S
        if self._room_bytes >= 0:
            return ""
        return f"the writable layer exceeds its limit of {self._limit_bytes / (1 << 20):g} MiB"

    def reserve(self, size_bytes: int) -> bool:
        """Returns whether a new file of this size fits under the layer's limit, and if so counts it as used.

        Use either this method or `violation` on one instance, not both. This call blocks.
        """
        needed_bytes = size_bytes + 2 * _ENTRY_BYTES  # Allow for the file's last block and its share of the directory.
        if self._room_bytes < needed_bytes:
            with contextlib.suppress(TooDeepError):
                self._room_bytes = self._measure_room() - _SPARE_BYTES
        if self._room_bytes < needed_bytes:
            return False
        self._room_bytes -= needed_bytes
        return True

    def _measure_room(self) -> int:
        room_bytes = self._limit_bytes
        seen: set[tuple[int, int]] = set()
        for status in itertools.chain(walk(self._upper), _deleted_files(self._pid, self._upper)):
            if status.st_nlink != 1:  # The file may have several names, or be deleted and open in several processes.
                if (status.st_dev, status.st_ino) in seen:
                    continue
                seen.add((status.st_dev, status.st_ino))
            room_bytes -= max(status.st_blocks * _BLOCK_BYTES, _ENTRY_BYTES)
            if room_bytes < 0:
                break
        return room_bytes


def walk(
    name: str, parent_fd: int | None = None, depth: int = 0, *, device: int | None = None
) -> Generator[os.stat_result, None, None]:
    """Yields the `lstat` result of everything below the directory `name`, without following symlinks.

    With `device`, entries on other file systems are skipped.

    Raises:
        TooDeepError: the tree is deeper than `DEPTH_MAX`.
    """
    if depth > DEPTH_MAX:
        raise TooDeepError
    with contextlib.suppress(OSError), contextlib.ExitStack() as stack:  # removed or replaced during the walk
        fd = os.open(name, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=parent_fd)
        stack.callback(os.close, fd)
        for entry in stack.enter_context(os.scandir(fd)):
            try:
                status = entry.stat(follow_symlinks=False)
            except OSError:
                continue
            if device not in (None, status.st_dev):
                continue
            yield status
            if stat.S_ISDIR(status.st_mode):
                yield from walk(entry.name, fd, depth + 1, device=device)


def _deleted_files(pid: int, upper: str) -> Iterator[os.stat_result]:
    """Yields the deleted files of the layer that the container's processes keep open or mapped."""
    for link in _file_links(pid):
        with contextlib.suppress(OSError):
            if not str(link.readlink()).endswith(" (deleted)"):
                continue
            status = link.stat()
            # An overlay reports the same size as its upper file system but, unlike a volume, a different device number.
            same_disk = os.statvfs(link).f_blocks == os.statvfs(upper).f_blocks
            if same_disk and status.st_nlink == 0 and status.st_dev != Path(upper).stat().st_dev:
                yield status


def _file_links(pid: int) -> Iterator[Path]:
    # The container's procfs lists only its own processes, which avoids scanning every process on the node.
    for process in _entries(Path(f"/proc/{pid}/root/proc")):
        if process.name.isdigit():
            yield from _entries(process / "fd")
            yield from _entries(process / "map_files")


def _entries(directory: Path) -> list[Path]:
    try:
        return [] if directory.is_symlink() else list(directory.iterdir())
    except OSError:  # the process has exited
        return []
