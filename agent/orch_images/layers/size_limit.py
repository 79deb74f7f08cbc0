"""Detects when a running container's writable layer exceeds its size limit. Works on any file system.

The container can modify the tree while it is being measured, so the walk uses file descriptors and never follows links.
"""

import contextlib
import itertools
import os
import stat
from collections.abc import Generator, Iterator
from pathlib import Path

from orch_images.layers.size_watch import DEPTH_MAX, ENTRY_BYTES, LayerWatch, free_space

_BLOCK_BYTES = 512  # the unit of st_blocks (stat(2))
_SPARE_BYTES = 1 << 16  # A margin for what `reserve` cannot foresee, such as parent directories that are copied up.


class TooDeepError(Exception):
    """Raised when a directory tree is nested deeper than `DEPTH_MAX`."""


class LayerLimit(LayerWatch):
    """Checks a running container's writable layer against a size limit.

    Deleted files that the container keeps open count towards the limit.
    """

    def violation(self) -> str:
        """Returns a message if the writable layer exceeds its limit, and "" otherwise.

        Measures the layer only if `is_due`, and returns "" if it is not. This call blocks.
        """
        try:
            free_bytes = free_space(self.upper)
        except OSError:  # the container has exited
            return ""
        return self.record(self.measure()) if self.is_due(free_bytes) else ""

    def measure(self) -> int | None:
        """Returns how many bytes the layer has left under its limit, or None if it is nested too deeply to measure."""
        try:
            return self._measure_room()
        except TooDeepError:
            return None

    def reserve(self, size_bytes: int) -> bool:
        """Returns whether a new file of this size fits under the layer's limit, and if so counts it as used.

        Use either this method or `violation` on one instance, not both. This call blocks.
        """
        needed_bytes = size_bytes + 2 * ENTRY_BYTES  # Allow for the file's last block and its share of the directory.
        if self._room_bytes < needed_bytes:
            with contextlib.suppress(TooDeepError):
                self._room_bytes = self._measure_room() - _SPARE_BYTES
        if self._room_bytes < needed_bytes:
            return False
        self._room_bytes -= needed_bytes
        return True

    def _measure_room(self) -> int:
        room_bytes = self.limit_bytes
        seen: set[tuple[int, int]] = set()
        for status in itertools.chain(walk(self.upper), _deleted_files(self.pid, self.upper)):
            if status.st_nlink != 1:  # The file may have several names, or be deleted and open in several processes.
                if (status.st_dev, status.st_ino) in seen:
                    continue
                seen.add((status.st_dev, status.st_ino))
            room_bytes -= max(status.st_blocks * _BLOCK_BYTES, ENTRY_BYTES)
            if room_bytes < 0:
                break
        return room_bytes


def tree_bytes(directory: Path) -> int:
    """Returns the disk space used by the files under a directory. Hard links count once."""
    seen: set[tuple[int, int]] = set()
    total_bytes = 0
    waiting = [os.fspath(directory)]
    while waiting:
        try:
            entries = list(os.scandir(waiting.pop()))
        except OSError:  # removed concurrently
            continue
        for entry in entries:
            try:
                status = entry.stat(follow_symlinks=False)
            except OSError:
                continue
            if entry.is_dir(follow_symlinks=False):
                waiting.append(entry.path)
            elif (status.st_dev, status.st_ino) not in seen:
                if status.st_nlink > 1:
                    seen.add((status.st_dev, status.st_ino))
                total_bytes += status.st_blocks * _BLOCK_BYTES
    return total_bytes


def walk(
    name: str, parent_fd: int | None = None, depth: int = 0, *, device: int | None = None
) -> Generator[os.stat_result]:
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
