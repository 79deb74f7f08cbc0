"""A private mount namespace for third-party test suites, so that their mounts cannot leak."""

from __future__ import annotations

import ctypes
import os
from pathlib import Path

_CLONE_NEWNS, _MS_REC_PRIVATE, _MNT_DETACH = 0x20000, 1 << 18 | 16384, 2
_UNIFIED = "/sys/fs/cgroup/unified"


def enter() -> None:
    """Makes the child's mounts private, and hides the second cgroup hierarchy, which the suites do not support."""
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.unshare(_CLONE_NEWNS) or libc.mount(b"none", b"/", None, _MS_REC_PRIVATE, None):
        os._exit(126)
    if Path(_UNIFIED).is_dir():
        libc.umount2(_UNIFIED.encode(), _MNT_DETACH)
