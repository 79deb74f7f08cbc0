"""Forwards a container's readiness notification to the service manager (sd_notify(3)).

The container gets a private socket, in a directory mounted at the path of the host's NOTIFY_SOCKET. Only READY=1 is
forwarded to the host.
"""

from __future__ import annotations

import _socket  # the C module: `socket` is slow to import
import os
import select

from orch_kernel.descriptors import pidfd_open
from orch_runtime.oci.config.mount_options import OciMount
from orch_runtime.values import replace

TYPE_CHECKING = False
if TYPE_CHECKING:
    from orch_runtime.oci.config.spec import ContainerSpec
    from orch_runtime.oci.state import ContainerRecord

DIRECTORY = "notify"
_SOCKET = "notify"
_READY = b"READY=1"


def with_notification(spec: ContainerSpec, state_directory: str, host_socket: str) -> ContainerSpec:
    """Creates the notification directory and returns the spec with its mount and NOTIFY_SOCKET added."""
    source = f"{state_directory}/{DIRECTORY}"
    os.mkdir(source, 0o755)
    os.chmod(source, 0o755)  # noqa: S103 -- the program may run as any user
    # An abstract socket has no path to reuse.
    target = host_socket if host_socket.startswith("/") else "/run/notify"
    # Mount the host directory read-only. The container can still send to the socket.
    mount = OciMount("bind", source, target, 15, 0, 0, 0, False, 0, False, (), False)
    process = spec.process
    env = [entry for entry in process.plan["env"] if not entry.startswith("NOTIFY_SOCKET=")]
    env.append(f"NOTIFY_SOCKET={target}/{_SOCKET}")
    return replace(
        spec, mounts=(*spec.mounts, mount), process=replace(process, plan={**process.plan, "env": env})
    )  # fmt: skip


def listen(state_directory: str) -> _socket.socket | None:
    """Binds the container's notification socket. Returns None if it was created without one."""
    if not os.path.isdir(f"{state_directory}/{DIRECTORY}"):
        return None
    directory_fd = os.open(f"{state_directory}/{DIRECTORY}", os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    listener = _socket.socket(_socket.AF_UNIX, _socket.SOCK_DGRAM)
    listener.bind(f"/proc/self/fd/{directory_fd}/{_SOCKET}")
    os.chmod(f"/proc/self/fd/{directory_fd}/{_SOCKET}", 0o777)  # noqa: S103 -- the program may run as any user
    os.close(directory_fd)
    return listener


def forward_readiness(listener: _socket.socket, record: ContainerRecord, host_socket: str) -> None:
    """Waits until the container reports readiness or exits, and forwards readiness to the host."""
    try:
        pidfd = pidfd_open(record.pid)
    except ProcessLookupError:
        pidfd = -1
    while True:
        waiting = [listener.fileno()] if pidfd < 0 else [listener.fileno(), pidfd]
        readable = select.select(waiting, [], [], 0 if pidfd < 0 else None)[0]
        if listener.fileno() not in readable:
            return
        if _READY in listener.recv(65536).split(b"\n"):
            break
    address = f"\0{host_socket[1:]}" if host_socket.startswith("@") else host_socket
    host = _socket.socket(_socket.AF_UNIX, _socket.SOCK_DGRAM)
    try:
        for message in (_READY, b"MAINPID=%d" % record.pid):
            host.sendto(message, address)
    except OSError:
        return  # the service manager is no longer listening
    finally:
        host.close()
