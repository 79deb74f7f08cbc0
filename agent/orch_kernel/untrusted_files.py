"""Safely opens files that a container can create or replace.

A plain open(2) blocks until a FIFO has a peer, blocks for 45 s if another process holds a lease on the file (fcntl(2)),
and invokes the driver of a device that the container itself may not use. These functions check the file's type through
an O_PATH descriptor, which has none of those effects, and then open the file without blocking. They raise OSError, with
the reason in `strerror`.
"""

from __future__ import annotations

import errno
import os
import stat
import time

from orch_kernel import KernelError
from orch_kernel.mounts import open_in_root

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

_FLAGS = os.O_NONBLOCK | os.O_NOCTTY | os.O_CLOEXEC
# Opening a file on which a process holds a lease is retried briefly. The first attempt asks the holder to give up its
# lease, which a file server does at once.
_LEASE_ATTEMPTS = 10
_LEASE_PAUSE_S = 0.02


def reopen(found: int, name: str, flags: int = os.O_RDONLY) -> int:
    """Opens the file behind the O_PATH descriptor `found` for I/O, and raises OSError unless it is a regular file.

    `name` is used in error messages. The host's /proc must be mounted.
    """
    _require_regular(found, name)
    return _despite_lease(lambda: os.open(f"/proc/self/fd/{found}", flags | _FLAGS), name)


def open_confined(root: int, path: str, *, resolve: int = 0) -> int:
    """Opens a regular file under the directory `root` for reading, without using the host's /proc.

    The path cannot escape from `root`, and other file types raise OSError. `resolve` holds additional RESOLVE_* flags
    for `open_in_root`.

    The path is looked up twice, which leaves a TOCTOU race: a device that is swapped in between the lookups is opened
    before it is refused. Where a container can do that, device rules or `nodev` mounts must confine the caller.
    """
    os.close(_open_regular(root, path, os.O_PATH, resolve))
    return reopen_confined(root, path, resolve=resolve)


def reopen_confined(root: int, path: str, *, resolve: int = 0) -> int:
    """Opens a file under the directory `root` for reading, after the caller has checked that it is a regular file.

    This is the second lookup of `open_confined`, for a caller that has just done the first with O_PATH.
    """
    return _despite_lease(lambda: _open_regular(root, path, os.O_RDONLY | _FLAGS, resolve), path)


def read_from_container(pid: int, path: str, max_bytes: int, *, resolve: int = 0) -> bytes:
    """Returns up to `max_bytes` from the start of a regular file in the root file system of the process `pid`.

    The path cannot escape from that root. `resolve` holds additional RESOLVE_* flags for `open_in_root`.
    """
    root = os.open(f"/proc/{pid}/root", os.O_PATH | os.O_CLOEXEC)
    try:
        found = _open_regular(root, path, os.O_PATH, resolve)
    finally:
        os.close(root)
    try:
        with open(reopen(found, path), "rb", buffering=0) as file:
            # A symlink may lead into procfs, which would show the caller more than the container may see. Files in
            # procfs have a size of 0, so nothing is read from them.
            return file.read(min(os.fstat(found).st_size, max_bytes)) or b""
    finally:
        os.close(found)


def _open_regular(root: int, path: str, flags: int, resolve: int) -> int:
    try:
        fd = open_in_root(root, path, flags, resolve=resolve)
    except KernelError as error:
        raise OSError(error.number, os.strerror(error.number), path) from error
    try:
        _require_regular(fd, path)
    except OSError:
        os.close(fd)
        raise
    return fd


def _require_regular(fd: int, name: str) -> None:
    if not stat.S_ISREG(os.fstat(fd).st_mode):
        raise OSError(errno.EINVAL, "it is not a regular file", name)


def _despite_lease(open_file: Callable[[], int], name: str) -> int:
    for _ in range(_LEASE_ATTEMPTS):
        try:
            return open_file()
        except BlockingIOError:
            time.sleep(_LEASE_PAUSE_S)
    raise BlockingIOError(errno.EAGAIN, "a process holds a lease on the file; stop it, or try again in a minute", name)
