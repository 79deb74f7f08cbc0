"""A wrapper for inotify(7)."""

from __future__ import annotations

import os
from ctypes import c_char_p, c_int, c_uint

from orch_kernel.calls import function, raise_errno

_IN_MOVED_TO, _IN_DELETE = 0x80, 0x200
_init = function("inotify_init1", c_int)
_add_watch = function("inotify_add_watch", c_int, c_char_p, c_uint)


def watch_directory(path: str) -> int:
    """Returns a new descriptor that becomes readable when a file is moved into or deleted from a directory."""
    fd = _init(os.O_CLOEXEC | os.O_NONBLOCK)
    if fd < 0 or _add_watch(fd, os.fsencode(path), _IN_MOVED_TO | _IN_DELETE) < 0:
        raise_errno("watch", path)
    return int(fd)
