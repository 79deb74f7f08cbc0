"""Prepares a sidecar for the network namespace of its running target."""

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

#: From linux/if_tun.h, and the device number of /dev/net/tun.
_TUNSETPERSIST = 0x400454CB
_TUN = os.makedev(10, 200)
#: The process has exited, or its descriptor is closed or has no device.
_NO_TUNNEL = (errno.ESRCH, errno.EBADF, errno.EBADFD)


def join_target(task: Task, addresses: Sequence[str], directory: Path, target_pid: int) -> None:
    """Gives a sidecar the name servers and hosts that its target has now, and makes the target's tunnels last.

    Its own host name resolves to the pod's `addresses`.

    Raises:
        TaskFailure: the target's files cannot be read, or a tunnel cannot be kept.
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
            _namespace_of(task, target_pid)  # The files go when the target exits.
            raise TaskFailure(f"{what}: {error.strerror}", types.FAILURE_REASON_NETWORK) from error
        (directory / name).write_bytes(content + suffix)
    keep_tunnels(task, target_pid)


def keep_tunnels(task: Task, target_pid: int) -> None:
    """Makes the tun devices in a namespace persistent, so that their routes outlive the process that reads them.

    The kernel removes them some 25 ms before it reports that process's exit. Until then, traffic would take eth0.

    Raises:
        TaskFailure: the target has exited, or the kernel refuses.
    """
    namespace = _namespace_of(task, target_pid)
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # it has exited
            if (process / "ns/net").readlink() != namespace:
                continue
            for descriptor in (process / "fd").iterdir():
                with suppress(OSError):  # it was closed
                    if descriptor.readlink().name == "tun":
                        _persist(task, int(process.name), int(descriptor.name))


def _namespace_of(task: Task, target_pid: int) -> Path:
    """Returns the name of the target's network namespace. Raises TaskFailure if the target has exited."""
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
