"""A helper process that copies the name resolution of a sidecar's target, and makes its tunnels persistent."""

import errno
import fcntl
import os
import stat
from contextlib import ExitStack, suppress
from pathlib import Path

from orch_agent.task.setup.sidecar_messages import JoinTarget
from orch_kernel.descriptors import pidfd_getfd, pidfd_open
from orch_kernel.mounts import RESOLVE_NO_SYMLINKS
from orch_kernel.untrusted_files import read_from_container
from orch_runtime.child.stage import COPIED_FILES_BYTES
from orch_support.helper_protocol import AgentChannel, Done, HelperError, serve

#: The ioctl number from linux/if_tun.h, and the device number of /dev/net/tun.
_TUNSETPERSIST = 0x400454CB
_TUN = os.makedev(10, 200)
#: The errors which mean that the process has exited, or that its descriptor is closed or has no tun device.
_NO_TUNNEL = (errno.ESRCH, errno.EBADF, errno.EBADFD)


def _join_target(request: JoinTarget, _agent: AgentChannel) -> Done:
    target, target_pid, directory = request.target, request.target_pid, Path(request.directory)
    own_name = (directory / "hostname").read_bytes()
    own_entry = b"\n" + b"".join(f"{address}\t".encode() + own_name for address in request.addresses)
    for name, suffix in (("resolv.conf", b""), ("hosts", own_entry)):
        what = f"cannot read /etc/{name} of {target}"
        try:
            content = read_from_container(
                target_pid, f"/etc/{name}", COPIED_FILES_BYTES // 4, resolve=RESOLVE_NO_SYMLINKS
            )
        except OSError as error:
            # The files also disappear when the target exits. In that case, this raises a clearer error.
            _namespace_of(target, target_pid)
            raise HelperError("FAILED_PRECONDITION", f"{what}: {error.strerror}") from error
        (directory / name).write_bytes(content + suffix)
    keep_tunnels(target, target_pid)
    return Done()


def keep_tunnels(target: str, target_pid: int) -> None:
    """Makes the tun devices in the network namespace of a sidecar's target persistent, so that no traffic leaks.

    When a process such as a VPN client exits, the kernel removes its tun devices and their routes about 25 ms before it
    reports the exit. During that time, traffic would leave through eth0.

    Raises:
        HelperError: the target has exited, or the kernel refuses to make a device persistent.
    """
    namespace = _namespace_of(target, target_pid)
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # The process may have exited.
            if (process / "ns/net").readlink() != namespace:
                continue
            for descriptor in (process / "fd").iterdir():
                with suppress(OSError):  # The descriptor may have been closed.
                    if descriptor.readlink().name == "tun":
                        _persist(target, int(process.name), int(descriptor.name))


def _namespace_of(target: str, target_pid: int) -> Path:
    """Returns the identity, "net:[INODE]", of the network namespace of a sidecar's target.

    Raises:
        HelperError: the target has exited.
    """
    try:
        return Path(f"/proc/{target_pid}/ns/net").readlink()
    except OSError as error:
        raise HelperError("FAILED_PRECONDITION", f"{target} is not running") from error


def _persist(target: str, pid: int, number: int) -> None:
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
            raise HelperError(
                "FAILED_PRECONDITION",
                f"cannot make the tunnel of {target} persistent, so traffic could leak: "
                f"{error.strerror}; allow orchd the system call pidfd_getfd",
            ) from error


def main(agent: AgentChannel) -> None:
    """Serves the agent's request."""
    serve(agent, JoinTarget, _join_target)
