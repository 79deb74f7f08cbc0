"""A wrapper for seccomp(2)."""

from __future__ import annotations

import errno
import os
import struct

from orch_kernel import KernelError, calls

_SYS_SECCOMP = {"x86_64": 317, "aarch64": 277, "riscv64": 277}[os.uname().machine]
_SET_MODE_FILTER = 1
NEW_LISTENER = 8  # SECCOMP_FILTER_FLAG_NEW_LISTENER
_INSTRUCTION_BYTES = 8  # struct sock_filter

_seccomp = calls.syscall(calls.c_uint, calls.c_uint, calls.c_void_p)


def load_filter(program: bytes, flags: int) -> int:
    """Installs a seccomp filter in this process. Requires no_new_privs or CAP_SYS_ADMIN.

    Returns:
        The notification descriptor, or -1 if `flags` does not request one.

    Raises:
        KernelError: The kernel rejected the filter.
    """
    instructions = calls.create_string_buffer(program, len(program))
    header = calls.create_string_buffer(
        struct.pack("=H6xQ", len(program) // _INSTRUCTION_BYTES, calls.addressof(instructions)), 16
    )
    result = int(_seccomp(_SYS_SECCOMP, _SET_MODE_FILTER, flags, calls.addressof(header)))
    if result < 0:
        number = calls.get_errno()
        needs = ""
        if number == errno.EACCES:
            needs = "needs no_new_privs or CAP_SYS_ADMIN"
        elif number in (errno.EINVAL, errno.ENOSYS):
            needs = "this kernel does not support seccomp filters or one of the requested features"
        raise KernelError("seccomp", number, needs)
    return result if flags & NEW_LISTENER else -1
