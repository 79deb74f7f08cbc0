"""A wrapper for inotify(7)."""

from __future__ import annotations

import os
import struct
from ctypes import c_char_p, c_int, c_uint

from orch_kernel.calls import function, raise_errno

IN_MODIFY = 0x2
IN_MOVED_TO = 0x80
IN_CREATE = 0x100
IN_DELETE = 0x200
IN_ONESHOT = 0x80000000
#: The watch of the event that says that events were lost.
OVERFLOW = -1
_EVENT = struct.Struct("iIII")
_init = function("inotify_init1", c_int)
_add_watch = function("inotify_add_watch", c_int, c_char_p, c_uint)


def create() -> int:
    """Returns the non-blocking descriptor of a new instance."""
    fd = _init(os.O_CLOEXEC | os.O_NONBLOCK)
    if fd < 0:
        raise_errno("create", "an inotify instance")
    return int(fd)


def add_watch(fd: int, path: str, mask: int) -> int:
    """Returns the number of the path's watch, which may have existed before."""
    watch = _add_watch(fd, os.fsencode(path), mask)
    if watch < 0:
        raise_errno("watch", path)
    return int(watch)


def read_watches(fd: int) -> set[int]:
    """Reads events from a readable descriptor, and returns their watches."""
    data = os.read(fd, 65536)
    watches = set()
    position = 0
    while position < len(data):
        watch, _, _, name_bytes = _EVENT.unpack_from(data, position)
        watches.add(watch)
        position += _EVENT.size + name_bytes
    return watches


def watch_directory(path: str) -> int:
    """Returns a new descriptor that becomes readable when a file is moved into or deleted from a directory."""
    fd = create()
    add_watch(fd, path, IN_MOVED_TO | IN_DELETE)
    return fd
