"""Raw system calls through the C core of ctypes.

Calls hold the GIL, as with `ctypes.PyDLL`, so no thread switch can happen around clone3 and errno is not lost. System
call numbers from 424 up are the same on every architecture. Older ones are listed per architecture.
"""

from __future__ import annotations

import os

from orch_kernel import KernelError

TYPE_CHECKING = False
if TYPE_CHECKING:
    from ctypes import (
        _NamedFuncPointer,
        addressof,
        c_char_p,
        c_int,
        c_long,
        c_size_t,
        c_uint,
        c_ulong,
        c_void_p,
        create_string_buffer,
        get_errno,
    )
else:
    # Import only the C module. Loading the rest of `ctypes` takes as long as creating a container, and the OCI command
    # runs twice per container.
    import _ctypes
    from _ctypes import addressof, get_errno

    def _simple(name, code):
        return type(_ctypes._SimpleCData)(name, (_ctypes._SimpleCData,), {"_type_": code})

    c_char, c_char_p, c_void_p = _simple("c_char", "c"), _simple("c_char_p", "z"), _simple("c_void_p", "P")
    c_int, c_uint = _simple("c_int", "i"), _simple("c_uint", "I")
    c_long, c_ulong = _simple("c_long", "l"), _simple("c_ulong", "L")
    c_size_t = c_ulong

    class _Function(_ctypes.CFuncPtr):
        _flags_ = _ctypes.FUNCFLAG_CDECL | _ctypes.FUNCFLAG_PYTHONAPI | _ctypes.FUNCFLAG_USE_ERRNO
        _restype_ = c_int

    _program = _ctypes.dlopen(None, 0)

    def create_string_buffer(content, size):
        """Returns a mutable buffer, like the ctypes function of the same name."""
        buffer = (c_char * size)()
        buffer.raw = content + bytes(size - len(content)) if isinstance(content, bytes) else bytes(size)
        return buffer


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
SYS_MOUNT_SETATTR = 442
SYS_PIVOT_ROOT = {"x86_64": 155, "aarch64": 41, "riscv64": 41}[os.uname().machine]


def raise_errno(call: str, path: str | bytes = "") -> None:
    """Raises KernelError for the errno of the last ctypes call."""
    raise KernelError(call, get_errno(), path.decode(errors="replace") if isinstance(path, bytes) else path)


def function(name: str, *argument_types: type[object], result: type[object] = c_int) -> _NamedFuncPointer:
    """Returns the libc function `name` with the given prototype."""
    found = _find(name)
    found.argtypes = list(argument_types)  # type: ignore[arg-type]
    found.restype = result
    return found


def syscall(*argument_types: type[object]) -> _NamedFuncPointer:
    """Returns a new `syscall(2)` prototype that takes a number and arguments of the given types."""
    return function("syscall", c_long, *argument_types, result=c_long)


def _find(name: str) -> _NamedFuncPointer:
    return _Function(_ctypes.dlsym(_program, name))  # type: ignore[name-defined, no-any-return]  # defined only at run time


__all__ = [
    "addressof", "c_char_p", "c_int", "c_long", "c_size_t", "c_uint", "c_ulong", "c_void_p", "create_string_buffer",
    "function", "get_errno",
]  # fmt: skip
