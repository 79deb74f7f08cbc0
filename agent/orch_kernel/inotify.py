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
#: The watch descriptor that the kernel reports when its event queue has overflowed and events were lost.
OVERFLOW = -1
_EVENT = struct.Struct("iIII")
_init = function("inotify_init1", c_int)
_add_watch = function("inotify_add_watch", c_int, c_char_p, c_uint)


def create() -> int:
    """Creates an inotify instance and returns its non-blocking file descriptor."""
    fd = _init(os.O_CLOEXEC | os.O_NONBLOCK)
    if fd < 0:
        raise_errno("create", "an inotify instance")
    return int(fd)


def add_watch(fd: int, path: str, mask: int) -> int:
    """Watches `path` for the events in `mask`, and returns the watch descriptor.

    If the inotify instance `fd` already watches the path, the existing watch descriptor is returned.
    """
    watch = _add_watch(fd, os.fsencode(path), mask)
    if watch < 0:
        raise_errno("watch", path)
    return int(watch)


def read_watches(fd: int) -> set[int]:
    """Reads pending events from an inotify instance, and returns the watch descriptors that had an event.

    Call this only when `fd` is readable.
    """
    data = os.read(fd, 65536)
    watches = set()
    position = 0
    while position < len(data):
        watch, _, _, name_bytes = _EVENT.unpack_from(data, position)
        watches.add(watch)
        position += _EVENT.size + name_bytes
    return watches


def watch_directory(path: str) -> int:
    """Returns a new inotify descriptor that becomes readable when a file is moved into or deleted from `path`."""
    fd = create()
    add_watch(fd, path, IN_MOVED_TO | IN_DELETE)
    return fd
