"""Raw system calls through ctypes.

Most calls hold the GIL (`ctypes.PyDLL`), so no thread switch can happen around clone3 and errno is not lost. System
call numbers from 424 up are the same on every architecture. Older ones are listed per architecture.
"""

from __future__ import annotations

import ctypes
import os
from ctypes import c_int, c_long, get_errno

from orch_kernel import KernelError

_libc = ctypes.PyDLL(None, use_errno=True)

SYS_PIDFD_SEND_SIGNAL = 424
SYS_OPEN_TREE = 428
SYS_MOVE_MOUNT = 429
SYS_FSOPEN = 430
SYS_FSCONFIG = 431
SYS_FSMOUNT = 432
SYS_PIDFD_OPEN = 434
SYS_CLONE3 = 435
SYS_CLOSE_RANGE = 436
SYS_OPENAT2 = 437
SYS_PIDFD_GETFD = 438
SYS_MOUNT_SETATTR = 442
SYS_PIVOT_ROOT = {"x86_64": 155, "aarch64": 41, "riscv64": 41}[os.uname().machine]


def raise_errno(call: str, path: str | bytes = "") -> None:
    """Raises KernelError for the errno of the last ctypes call."""
    raise KernelError(call, get_errno(), path.decode(errors="replace") if isinstance(path, bytes) else path)


def function(
    name: str, *argument_types: type[object], result: type[object] = c_int, may_block: bool = False
) -> ctypes._NamedFuncPointer:
    """Returns a ctypes wrapper for the libc function `name`, with the given argument and result types.

    The wrapper holds the GIL during a call. With `may_block`, it releases the GIL so that other threads can run.
    """
    library = ctypes.CDLL(None, use_errno=True) if may_block else _libc
    found = library[name]  # Indexing returns a new object, whereas attribute access would return a shared one.
    found.argtypes = list(argument_types)  # type: ignore[arg-type]
    found.restype = result
    return found


def syscall(*argument_types: type[object]) -> ctypes._NamedFuncPointer:
    """Returns a ctypes wrapper for libc's `syscall` that takes a system call number and arguments of these types."""
    return function("syscall", c_long, *argument_types, result=c_long)
