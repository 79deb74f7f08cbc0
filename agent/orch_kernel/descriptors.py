"""Wrappers for pidfd and memfd calls that work on every build of Python.

A Python that was built against old system headers (conda-forge's, for example) lacks these functions although the
kernel has them. The replacements here have the same results and raise the same subclasses of `OSError`.
"""

from __future__ import annotations

import os
import signal
from ctypes import c_char_p, c_int, c_uint, c_void_p, get_errno

from orch_kernel.calls import SYS_PIDFD_GETFD, SYS_PIDFD_OPEN, SYS_PIDFD_SEND_SIGNAL, function, syscall

#: The ID type for waitid(2), from include/uapi/linux/wait.h.
P_PIDFD = 3
_MFD_CLOEXEC = 1


def pidfd_open(pid: int) -> int:
    """Opens a close-on-exec pidfd: a file descriptor that refers to a process, even if its PID is reused.

    Raises:
        ProcessLookupError: The process does not exist.
    """
    if hasattr(os, "pidfd_open"):
        return os.pidfd_open(pid)
    return _checked(syscall(c_int, c_uint)(SYS_PIDFD_OPEN, pid, 0))


def pidfd_send_signal(pidfd: int, number: int) -> None:
    """Sends the signal `number` to the process that a pidfd refers to.

    Raises:
        ProcessLookupError: The process has been reaped.
    """
    if hasattr(signal, "pidfd_send_signal"):
        signal.pidfd_send_signal(pidfd, number)
    else:
        _checked(syscall(c_int, c_int, c_void_p, c_uint)(SYS_PIDFD_SEND_SIGNAL, pidfd, number, None, 0))


def pidfd_getfd(pidfd: int, number: int) -> int:
    """Duplicates the file descriptor `number` of another process into this process, with close-on-exec set."""
    return _checked(syscall(c_int, c_int, c_uint)(SYS_PIDFD_GETFD, pidfd, number, 0))


def memfd_create(name: str) -> int:
    """Returns a close-on-exec descriptor for a new, empty in-memory file."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name, _MFD_CLOEXEC)
    return _checked(function("memfd_create", c_char_p, c_uint)(name.encode(), _MFD_CLOEXEC))


def _checked(result: int) -> int:
    if result < 0:
        number = get_errno()
        raise OSError(number, os.strerror(number))
    return result
