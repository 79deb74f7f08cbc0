"""Prepares a sidecar to join the network namespace of its target, a task of its pod that is already running."""

from __future__ import annotations

import errno
import fcntl
import os
import stat
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

from orch_agent.errors import TaskFailure
from orch_agent.task.setup.files import OWN_NAME_ADDRESS
from orch_kernel.descriptors import pidfd_getfd, pidfd_open
from orch_kernel.mounts import RESOLVE_NO_SYMLINKS
from orch_kernel.untrusted_files import read_from_container
from orch_model.services.pods import sidecar_target
from orch_proto import types_pb2 as types
from orch_proto.objects_pb2 import Task
from orch_runtime.child.stage import COPIED_FILES_BYTES

#: The ioctl number from linux/if_tun.h, and the device number of /dev/net/tun.
_TUNSETPERSIST = 0x400454CB
_TUN = os.makedev(10, 200)
#: The errors which mean that the process has exited, or that its descriptor is closed or has no tun device.
_NO_TUNNEL = (errno.ESRCH, errno.EBADF, errno.EBADFD)


def join_target(task: Task, addresses: Sequence[str], directory: Path, target_pid: int) -> None:
    """Copies the target's current /etc/resolv.conf and /etc/hosts for a sidecar that is about to start.

    The target is the task whose network namespace the sidecar joins. The sidecar's own host name is added to the hosts
    file, and resolves to the pod's `addresses`. The target's tun devices are also made persistent; see `keep_tunnels`.

    Raises:
        TaskFailure: the target's files cannot be read, or a tun device cannot be made persistent.
    """
    if not addresses:
        addresses = [OWN_NAME_ADDRESS]
    own_name = (directory / "hostname").read_bytes()
    own_entry = b"\n" + b"".join(f"{address}\t".encode() + own_name for address in addresses)
    for name, suffix in (("resolv.conf", b""), ("hosts", own_entry)):
        what = f"cannot read /etc/{name} of {sidecar_target(task.spec)}"
        try:
            content = read_from_container(
                target_pid, f"/etc/{name}", COPIED_FILES_BYTES // 4, resolve=RESOLVE_NO_SYMLINKS
            )
        except OSError as error:
            # The files also disappear when the target exits. In that case, this raises a clearer error.
            _namespace_of(task, target_pid)
            raise TaskFailure(f"{what}: {error.strerror}", types.FAILURE_REASON_NETWORK) from error
        (directory / name).write_bytes(content + suffix)
    keep_tunnels(task, target_pid)


def keep_tunnels(task: Task, target_pid: int) -> None:
    """Makes the tun devices in the network namespace of a sidecar's target persistent, so that no traffic leaks.

    When a process such as a VPN client exits, the kernel removes its tun devices and their routes about 25 ms before it
    reports the exit. During that time, traffic would leave through eth0.

    Raises:
        TaskFailure: the target has exited, or the kernel refuses to make a device persistent.
    """
    namespace = _namespace_of(task, target_pid)
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # The process may have exited.
            if (process / "ns/net").readlink() != namespace:
                continue
            for descriptor in (process / "fd").iterdir():
                with suppress(OSError):  # The descriptor may have been closed.
                    if descriptor.readlink().name == "tun":
                        _persist(task, int(process.name), int(descriptor.name))


def _namespace_of(task: Task, target_pid: int) -> Path:
    """Returns the identity, "net:[INODE]", of the network namespace of a sidecar's target.

    Raises:
        TaskFailure: the target has exited.
    """
    try:
        return Path(f"/proc/{target_pid}/ns/net").readlink()
    except OSError as error:
        raise TaskFailure(f"{sidecar_target(task.spec)} is not running", types.FAILURE_REASON_NETWORK) from error


def _persist(task: Task, pid: int, number: int) -> None:
    try:
        with ExitStack() as stack:
            pidfd = pidfd_open(pid)
            stack.callback(os.close, pidfd)
            device = pidfd_getfd(pidfd, number)
            stack.callback(os.close, device)
            found = os.fstat(device)
            if stat.S_ISCHR(found.st_mode) and found.st_rdev == _TUN:
                fcntl.ioctl(device, _TUNSETPERSIST, 1)
    except OSError as error:
        if error.errno not in _NO_TUNNEL:
            raise TaskFailure(
                f"cannot make the tunnel of {sidecar_target(task.spec)} persistent, so traffic could leak: "
                f"{error.strerror}; allow orchd the system call pidfd_getfd",
                types.FAILURE_REASON_NETWORK,
            ) from error
