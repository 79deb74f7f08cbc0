"""Container set-up steps that run in a forked child."""

from __future__ import annotations

import fcntl
import os
import socket
import struct
import sys
from ctypes import c_char_p, c_size_t

from orch_kernel import KernelError, calls, mounts
from orch_kernel import process as kernel
from orch_runtime.errors import SetupFailed

_SIOCGIFFLAGS, _SIOCSIFFLAGS, _IFF_UP = 0x8913, 0x8914, 1

_setdomainname = calls.function("setdomainname", c_char_p, c_size_t)


def disable_imports() -> None:
    """Disables imports in this process. Call this before entering the container's root.

    Python imports many modules lazily, and an image could place its own code where Python looks for them.
    """
    sys.meta_path.clear()
    sys.path_hooks.clear()


def close_all_except(*descriptors: int) -> None:
    """Closes all inherited descriptors except the standard streams and the given ones."""
    previous = 2
    for fd in sorted(descriptors):
        kernel.close_range(previous + 1, fd - 1)
        previous = fd
    kernel.close_range(previous + 1)


def join_cgroups(paths: list[str]) -> None:
    """Moves this process into cgroups. Each write can block for 10 ms, so do this early."""
    for path in paths:
        fd = os.open(f"{path}/cgroup.procs", os.O_WRONLY)
        os.write(fd, b"0")
        os.close(fd)


def loopback_up() -> None:
    """Brings up the loopback interface of this network namespace."""
    sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    request = fcntl.ioctl(sock, _SIOCGIFFLAGS, struct.pack("16sh14x", b"lo", 0))
    flags = struct.unpack_from("h", request, 16)[0]
    fcntl.ioctl(sock, _SIOCSIFFLAGS, struct.pack("16sh14x", b"lo", flags | _IFF_UP))
    sock.close()


def set_oom_score(value: int, warnings: list[str]) -> None:
    """Sets this process's oom_score_adj. A failure is added to `warnings`."""
    try:
        fd = os.open("/proc/self/oom_score_adj", os.O_WRONLY | os.O_CLOEXEC)
        os.write(fd, str(value).encode())
        os.close(fd)
    except OSError as error:
        warnings.append(f"oom_score_adj {value} not set: {error.strerror} (lowering it needs CAP_SYS_RESOURCE)")


def set_sysctls(sysctl_fd: int, sysctls: list[list[str]]) -> None:
    """Sets sysctls from [path, value] pairs, where each path is relative to `sysctl_fd`, an open /proc/sys."""
    for path, value in sysctls:
        try:
            mounts.write_proc(sysctl_fd, path, value)
        except (OSError, KernelError) as error:
            reason = os.strerror(error.number if isinstance(error, KernelError) else error.errno or 0)
            raise SetupFailed(f"sysctl {path.replace('/', '.')} = {value}: {reason}") from error


def set_names(hostname: str, domainname: str) -> None:
    """Sets the host and domain names of this UTS namespace, skipping empty values."""
    if hostname:
        socket.sethostname(hostname)
    if domainname:
        name = domainname.encode()
        if _setdomainname(name, len(name)) < 0:
            calls.raise_errno("setdomainname", domainname)
