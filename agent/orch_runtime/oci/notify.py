"""NOTIFY_SOCKET: a program's word that it is ready, passed on to the service manager that waits for it (sd_notify(3)).

The container gets a folder of its own where the host has its socket, with a socket in it that only this runtime reads:
no word of a container but that one reaches the host.
"""

from __future__ import annotations

import _socket  # the C module: see child.steps
import os
import select

from orch_kernel.descriptors import pidfd_open
from orch_runtime.oci.config.mount_options import OciMount
from orch_runtime.values import replace

TYPE_CHECKING = False
if TYPE_CHECKING:
    from orch_runtime.oci.config.spec import ContainerSpec
    from orch_runtime.oci.state import ContainerRecord

FOLDER = "notify"
_SOCKET = "notify"
_READY = b"READY=1"


def with_notification(spec: ContainerSpec, state_folder: str, host_socket: str) -> ContainerSpec:
    """Return the spec of a container that can say it is ready; its folder is made in the state folder."""
    source = f"{state_folder}/{FOLDER}"
    os.mkdir(source, 0o755)
    os.chmod(source, 0o755)  # noqa: S103 -- the program may be any user, and sees no more of the state folder
    # An abstract socket has no place in the file system that could be taken over.
    target = host_socket if host_socket.startswith("/") else "/run/notify"
    # Read-only, which does not hinder speaking to the socket: the folder is one of the host's.
    mount = OciMount("bind", source, target, 15, 0, 0, 0, False, 0, False, (), False)
    process = spec.process
    env = [entry for entry in process.plan["env"] if not entry.startswith("NOTIFY_SOCKET=")]
    env.append(f"NOTIFY_SOCKET={target}/{_SOCKET}")
    return replace(
        spec, mounts=(*spec.mounts, mount), process=replace(process, plan={**process.plan, "env": env})
    )  # fmt: skip


def listen(state_folder: str) -> _socket.socket | None:
    """Open the container's socket, if it was made with one."""
    if not os.path.isdir(f"{state_folder}/{FOLDER}"):
        return None
    folder_fd = os.open(f"{state_folder}/{FOLDER}", os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    listener = _socket.socket(_socket.AF_UNIX, _socket.SOCK_DGRAM)
    listener.bind(f"/proc/self/fd/{folder_fd}/{_SOCKET}")
    os.chmod(f"/proc/self/fd/{folder_fd}/{_SOCKET}", 0o777)  # noqa: S103 -- the program may be any user
    os.close(folder_fd)
    return listener


def pass_on(listener: _socket.socket, record: ContainerRecord, host_socket: str) -> None:
    """Wait until the container says that it is ready, or ends; tell the host the former."""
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
        for word in (_READY, b"MAINPID=%d" % record.pid):
            host.sendto(word, address)
    except OSError:
        return  # whoever waited is gone
    finally:
        host.close()
