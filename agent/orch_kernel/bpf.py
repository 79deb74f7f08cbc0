"""The subset of bpf(2) that cgroup v2 device filters need."""

from __future__ import annotations

import errno
import os
import struct
from ctypes import addressof, c_int, c_uint, c_void_p, create_string_buffer, get_errno

from orch_kernel import KernelError, calls

_SYS_BPF = {"x86_64": 321, "aarch64": 280, "riscv64": 280}[os.uname().machine]
# include/uapi/linux/bpf.h
_PROG_LOAD, _PROG_ATTACH, _PROG_DETACH, _PROG_GET_FD_BY_ID, _PROG_QUERY = 5, 8, 9, 13, 16
_TYPE_CGROUP_DEVICE = 15
_ATTACH_CGROUP_DEVICE = 6
_ALLOW_MULTI = 2
_MAX_PROGRAMS = 64

_bpf = calls.syscall(c_int, c_void_p, c_uint)


def _call(command: int, name: str, attributes: bytes) -> tuple[int, bytes]:
    buffer = create_string_buffer(attributes, len(attributes))
    result = int(_bpf(_SYS_BPF, command, addressof(buffer), len(attributes)))
    if result < 0:
        number = get_errno()
        hint = "(needs CAP_BPF or CAP_SYS_ADMIN in the initial user namespace)" if number == errno.EPERM else ""
        raise KernelError(f"bpf {name}", number, hint)
    return result, buffer.raw


def _load(program: bytes) -> int:
    code = create_string_buffer(program, len(program))
    licence = create_string_buffer(b"Apache-2.0", 16)
    # The zeros turn off the BPF verifier's log, and leave the kernel version and the flags unset.
    attributes = struct.pack(
        "=IIQQIIQII", _TYPE_CGROUP_DEVICE, len(program) // 8, addressof(code), addressof(licence),
        0, 0, 0, 0, 0,
    )  # fmt: skip
    return _call(_PROG_LOAD, "load device rules", attributes)[0]


def _attached(group_fd: int) -> list[int]:
    """Returns the IDs of the device programs that are attached directly to the cgroup."""
    ids = create_string_buffer(b"", 4 * _MAX_PROGRAMS)
    attributes = struct.pack("=IIIIQII", group_fd, _ATTACH_CGROUP_DEVICE, 0, 0, addressof(ids), _MAX_PROGRAMS, 0)
    _, response = _call(_PROG_QUERY, "query device rules", attributes)
    # The kernel has replaced _MAX_PROGRAMS with the number of programs.
    count = struct.unpack_from("=I", response, 24)[0]
    return list(struct.unpack_from(f"={count}I", ids.raw))


def replace_device_program(directory: str, program: bytes) -> None:
    """Loads a BPF program as the device filter of a cgroup v2 directory, and detaches the previous filters.

    Raises:
        KernelError: The kernel rejected the program.
    """
    group = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    opened = [group]
    try:
        before = _attached(group)
        loaded = _load(program)
        opened.append(loaded)
        # Attach before detaching. Every attached program must allow an access, so the cgroup is never unprotected.
        _call(
            _PROG_ATTACH,
            "attach device rules",
            struct.pack("=IIII", group, loaded, _ATTACH_CGROUP_DEVICE, _ALLOW_MULTI),
        )
        for program_id in before:
            old, _ = _call(_PROG_GET_FD_BY_ID, "open device rules", struct.pack("=III", program_id, 0, 0))
            opened.append(old)
            _call(_PROG_DETACH, "detach device rules", struct.pack("=IIII", group, old, _ATTACH_CGROUP_DEVICE, 0))
    finally:
        for fd in opened:
            os.close(fd)
