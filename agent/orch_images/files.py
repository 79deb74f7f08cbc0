"""File system helpers for the store: locks, free space checks and safe removal."""

import contextlib
import ctypes
import fcntl
import os
import subprocess
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from orch_images.errors import DiskFull

#: Returns the disk space in bytes that the files under each directory use, and blocks meanwhile.
type TreeMeter = Callable[[Sequence[Path]], list[int]]
#: Disk space that images must leave free, capped at 1% of the disk.
RESERVE_BYTES = 512 * 1024 * 1024
#: Unpacking checks free space again after writing this much.
SPACE_CHECK_BYTES = 128 * 1024 * 1024
_REMOVAL_DEPTH_MAX = 64
_DIRECTORY_FLAGS = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
_libc = ctypes.CDLL(None, use_errno=True)
_libc.syncfs.argtypes = (ctypes.c_int,)
_AT_FDCWD = -100  # include/uapi/linux/fcntl.h
_RENAME_EXCHANGE = 2  # include/uapi/linux/fs.h


def require_space(path: Path | int, needed_bytes: int = 0) -> None:
    """Checks that a file system has room for `needed_bytes` on top of the space that must stay free.

    `path` is any path or file descriptor on that file system.

    Raises:
        DiskFull: there is not enough space.
    """
    found = os.statvfs(path)
    free_bytes = found.f_bavail * found.f_frsize
    reserve_bytes = min(RESERVE_BYTES, found.f_blocks * found.f_frsize // 100)
    if free_bytes - needed_bytes < reserve_bytes:
        raise DiskFull(
            f"not enough disk space for the image: it needs {max(needed_bytes, 0) >> 20} MiB more, and the "
            f"node's disk has {free_bytes >> 20} MiB left; free some space (orch system df, orch image prune "
            "--all)"
        )


def sync_tree(path: Path) -> None:
    """Syncs the whole file system of `path`, which is faster than syncing thousands of files individually."""
    with opened_directory(path) as descriptor:
        if _libc.syncfs(descriptor) != 0:
            number = ctypes.get_errno()
            raise OSError(number, os.strerror(number), str(path))


def exchange(first: Path, second: Path) -> None:
    """Swaps two paths atomically, so that not even a power loss leaves the swap half done."""
    if _libc.renameat2(_AT_FDCWD, bytes(first), _AT_FDCWD, bytes(second), _RENAME_EXCHANGE) != 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number), str(second))


@contextlib.contextmanager
def locked(path: Path, *, shared: bool = False) -> Iterator[None]:
    """Holds an exclusive or shared lock on the file `path`, waiting until the lock is available.

    The lock applies between threads as well as between processes.
    """
    with path.open("ab") as file:
        fcntl.flock(file, fcntl.LOCK_SH if shared else fcntl.LOCK_EX)
        yield


@contextlib.contextmanager
def try_lock(path: Path) -> Iterator[bool]:
    """Tries to take an exclusive lock without blocking, and yields whether it succeeded."""
    with path.open("ab") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            yield False
        else:
            yield True


def remove_tree(path: Path) -> None:
    """Removes a file or tree if it exists. Links are never followed.

    Unlike `shutil.rmtree`, it keeps no listing of a directory in memory, so `orchd` can remove what a container wrote.
    """
    while path.is_dir() and not path.is_symlink():
        try:
            _remove_directory(os.fspath(path), None, 0)
        except FileNotFoundError:  # another process is removing it too; retry with the rest
            continue
        except RecursionError:  # a container can nest directories without limit
            if subprocess.run(["/bin/rm", "-rf", "--", path], capture_output=True, check=False).returncode:
                raise OSError(f"cannot remove the deeply nested directory {path}; remove it manually") from None
    path.unlink(missing_ok=True)


def _remove_directory(name: str, parent: int | None, depth: int) -> None:
    if depth > _REMOVAL_DEPTH_MAX:  # Each level keeps two descriptors open.
        raise RecursionError
    directory = os.open(name, _DIRECTORY_FLAGS, dir_fd=parent)
    try:
        is_empty = False
        while not is_empty:  # Some file systems skip entries while a directory is being emptied.
            is_empty = True
            with os.scandir(directory) as entries:
                for entry in entries:
                    is_empty = False
                    if entry.is_dir(follow_symlinks=False):
                        _remove_directory(entry.name, directory, depth + 1)
                    else:
                        os.unlink(entry.name, dir_fd=directory)
    finally:
        os.close(directory)
    os.rmdir(name, dir_fd=parent)


def mtime_ns(path: Path) -> int:
    """Returns a path's modification time, or 0 if it no longer exists."""
    try:
        return path.stat().st_mtime_ns
    except FileNotFoundError:
        return 0


@contextlib.contextmanager
def opened_directory(path: Path) -> Iterator[int]:
    """Opens a directory and yields its file descriptor. Raises OSError if it cannot be opened."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        yield descriptor
    finally:
        os.close(descriptor)
