"""Being told of files that are put into a folder. Source: inotify(7)."""

from __future__ import annotations

import ctypes
import os

from orch_network.errors import KernelError

_IN_MOVED_TO, _IN_DELETE = 0x80, 0x200
_libc = ctypes.PyDLL(None, use_errno=True)


def watch_folder(path: str) -> int:
    """An fd that becomes readable whenever a file is renamed into a folder or deleted; the caller owns it."""
    fd = _libc.inotify_init1(os.O_CLOEXEC | os.O_NONBLOCK)
    if fd < 0 or _libc.inotify_add_watch(fd, os.fsencode(path), _IN_MOVED_TO | _IN_DELETE) < 0:
        raise KernelError(f"watch {path}", ctypes.get_errno())
    return int(fd)
