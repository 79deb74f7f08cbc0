"""The launcher that opens HAProxy's sockets, drops root privileges and executes HAProxy.

The keeper (the node's container shim) runs it as root, with ``python -m orch_agent.ingress.launcher DIRECTORY``. The
keeper also keeps the listening sockets open, so connections wait while HAProxy restarts. HAProxy inherits all its
sockets as file descriptors, and can read its directory but not change it.
"""

import errno
import json
import os
import socket
import sys
from pathlib import Path
from typing import Final

from orch_kernel import process
from orch_kernel.fdstore import FdStore

LAUNCH_FILE: Final = "launch.json"
#: The main configuration file. `orch_network.host.port_reservations` recognises HAProxy's process by this name.
CONFIG_FILE: Final = "orch-routes.cfg"
#: The directory with a configuration file for each backend, so that changing one server rewrites only a small file.
BACKENDS_DIRECTORY: Final = "backends"
RUNTIME_SOCKET: Final = "runtime.sock"
#: The socket through which an old HAProxy process forwards requests to the new one after a reload. Forward-auth
#: subrequests use it too. It belongs to HAProxy's user.
SUCCESSOR_SOCKET: Final = "successor.sock"
SOCKET_VARIABLES: Final = ("HTTP_SOCKETS", "HTTPS_SOCKETS", "SUCCESSOR_SOCKET", "RUNTIME_SOCKET")
_BACKLOG: Final = 4096


def bind_port(port: int) -> list[socket.socket]:
    """Returns TCP sockets that are bound to a port on all addresses, one for IPv4 and one for IPv6.

    With a single dual-stack socket, IPv4 clients would appear with IPv6 addresses.

    Raises:
        OSError: the port is in use.
    """
    sockets: list[socket.socket] = []
    try:
        for family in (socket.AF_INET, socket.AF_INET6):
            sock = socket.socket(family)
            sockets.append(sock)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if family == socket.AF_INET6:
                sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            sock.bind(("", port))
    except OSError as error:
        if error.errno != errno.EAFNOSUPPORT:  # a host without IPv6 serves only IPv4
            for sock in sockets:
                sock.close()
            raise
    return sockets


def _listen(sock: socket.socket) -> int:
    sock.listen(_BACKLOG)
    return sock.detach()


def _listen_at(name: str, owner: int) -> list[int]:
    Path(name).unlink(missing_ok=True)
    sock = socket.socket(socket.AF_UNIX)
    sock.bind(name)
    os.chown(name, owner, -1)
    return [_listen(sock)]


def main(directory: str) -> None:
    """Opens HAProxy's sockets, drops all privileges and replaces this process with HAProxy."""
    os.chdir(directory)
    os.umask(0o077)
    os.setpgid(0, 0)  # A process group of its own lets the agent kill all of HAProxy's processes.
    launch = json.loads(Path(LAUNCH_FILE).read_bytes())
    keeper = FdStore.from_environment()
    sockets = keeper.restore()
    for name, port in zip(("HTTP_SOCKETS", "HTTPS_SOCKETS"), launch["ports"], strict=True):
        if name not in sockets:
            sockets[name] = [_listen(sock) for sock in bind_port(port)]
            keeper.put(name, sockets[name])
    sockets["SUCCESSOR_SOCKET"] = _listen_at(SUCCESSOR_SOCKET, launch["user_id"])
    sockets["RUNTIME_SOCKET"] = _listen_at(RUNTIME_SOCKET, os.geteuid())
    # HAProxy gets its directory as a descriptor, because its user may not be allowed to enter the parent directories.
    fd = os.open(".", os.O_PATH)
    os.set_inheritable(fd, True)  # noqa: FBT003 -- the standard library's signature
    os.chdir("/")
    directory = f"/proc/self/fd/{fd}"
    command = [launch["program"], "-W", "-f", f"{directory}/{CONFIG_FILE}", "-f", f"{directory}/{BACKENDS_DIRECTORY}"]
    environment = {"DIRECTORY": directory, "HTTPS_PORT": str(launch["ports"][1])}
    for name, descriptors in sockets.items():
        environment[name] = ",".join(f"fd@{fd}" for fd in descriptors)
        for fd in descriptors:
            os.set_inheritable(fd, True)  # noqa: FBT003 -- the standard library's signature
    process.drop_privileges(launch["user_id"], [launch["group_id"]])
    os.execve(command[0], command, environment)  # noqa: S606 -- only root can write the file


if __name__ == "__main__":
    try:
        main(sys.argv[1])
    except OSError as failure:
        sys.exit(f"cannot start HAProxy: {failure}")
