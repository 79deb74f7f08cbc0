"""A wrapper for seccomp(2)."""

from __future__ import annotations

import errno
import os
import struct
from ctypes import addressof, c_uint, c_void_p, create_string_buffer, get_errno

from orch_kernel import KernelError, calls

_SYS_SECCOMP = {"x86_64": 317, "aarch64": 277, "riscv64": 277}[os.uname().machine]
_SET_MODE_FILTER = 1
_INSTRUCTION_BYTES = 8  # struct sock_filter

_seccomp = calls.syscall(c_uint, c_uint, c_void_p)


def load_filter(program: bytes, flags: int) -> None:
    """Installs a seccomp filter in this process. Requires no_new_privs or CAP_SYS_ADMIN.

    Raises:
        KernelError: The kernel rejected the filter.
    """
    instructions = create_string_buffer(program, len(program))
    header = create_string_buffer(struct.pack("=H6xQ", len(program) // _INSTRUCTION_BYTES, addressof(instructions)), 16)
    if _seccomp(_SYS_SECCOMP, _SET_MODE_FILTER, flags, addressof(header)) < 0:
        number = get_errno()
        needs = ""
        if number == errno.EACCES:
            needs = "needs no_new_privs or CAP_SYS_ADMIN"
        elif number in (errno.EINVAL, errno.ENOSYS):
            needs = "this kernel does not support seccomp filters or one of the requested features"
        raise KernelError("seccomp", number, needs)
