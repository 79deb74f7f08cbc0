"""Files of the store: locked between processes, removed without following links."""

import contextlib
import ctypes
import fcntl
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

from orch_images.errors import DiskFull

#: Left free by images, or a hundredth of a smaller disk.
RESERVE_BYTES = 512 * 1024 * 1024
#: After how much that is written whoever unpacks looks again.
ROOM_CHECK_BYTES = 128 * 1024 * 1024
_BLOCK_BYTES = 512  # the unit of st_blocks, whatever the file system's own (stat(2))
_libc = ctypes.CDLL(None, use_errno=True)
_libc.syncfs.argtypes = (ctypes.c_int,)


def require_room(place: Path | int, wanted_bytes: int = 0) -> None:
    """Have so much room on the file system of a path or descriptor, and a reserve for everybody else.

    Raises:
        DiskFull: there is not.
    """
    found = os.statvfs(place)
    free_bytes = found.f_bavail * found.f_frsize
    if free_bytes - wanted_bytes < min(RESERVE_BYTES, found.f_blocks * found.f_frsize // 100):
        raise DiskFull(
            f"no room for the image: it needs {max(wanted_bytes, 0) >> 20} MiB more, and the node's disk has "
            f"{free_bytes >> 20} MiB left; make room (orch system df, orch image prune --all)"
        )


def sync_tree(path: Path) -> None:
    """Write everything on the file system of `path` to the disk: one call, where a tree has thousands of files."""
    with _directory(path) as descriptor:
        if _libc.syncfs(descriptor) != 0:
            number = ctypes.get_errno()
            raise OSError(number, os.strerror(number), str(path))


@contextlib.contextmanager
def locked(path: Path, *, shared: bool = False) -> Iterator[None]:
    """Hold the lock file `path` against other processes and threads; held for short sections only."""
    with path.open("ab") as file:
        fcntl.flock(file, fcntl.LOCK_SH if shared else fcntl.LOCK_EX)
        yield


@contextlib.contextmanager
def locked_if_free(path: Path) -> Iterator[bool]:
    """Try to hold the lock file alone, without waiting; tells whether it is held."""
    with path.open("ab") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            yield False
        else:
            yield True


def remove_tree(path: Path) -> None:
    """Remove a file or a tree; links are removed, never followed, and a missing path is no error."""
    while path.is_dir() and not path.is_symlink():
        try:
            shutil.rmtree(path)
        except FileNotFoundError:  # somebody removes it as well: go on with what is left
            continue
        except RecursionError:  # a container can nest directories without limit
            if subprocess.run(["/bin/rm", "-rf", "--", path], capture_output=True, check=False).returncode:
                raise OSError(f"cannot remove the deeply nested directory {path}; remove it by hand") from None
    path.unlink(missing_ok=True)


def tree_bytes(folder: Path) -> int:
    """Blocks of all that is beneath a folder; a file with several names counts once."""
    seen: set[tuple[int, int]] = set()
    total_bytes = 0
    waiting = [os.fspath(folder)]
    while waiting:
        try:
            entries = list(os.scandir(waiting.pop()))
        except OSError:  # it went meanwhile
            continue
        for entry in entries:
            try:
                status = entry.stat(follow_symlinks=False)
            except OSError:
                continue
            if entry.is_dir(follow_symlinks=False):
                waiting.append(entry.path)
            elif (status.st_dev, status.st_ino) not in seen:
                seen.add((status.st_dev, status.st_ino))
                total_bytes += status.st_blocks * _BLOCK_BYTES
    return total_bytes


@contextlib.contextmanager
def _directory(path: Path) -> Iterator[int]:
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        yield descriptor
    finally:
        os.close(descriptor)
