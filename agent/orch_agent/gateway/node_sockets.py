"""The node's own sockets for the Docker Engine API: ``docker.sock`` and the optional TLS port."""

import os
import shutil
import socket
from contextlib import suppress
from pathlib import Path

from orch_agent.gateway.activation import GatewayActivator
from orch_model.gateway_listeners import GatewayListener
from orch_rpc.addresses import Address
from orch_rpc.servers import unix_listener
from orch_support import loggers

log = loggers.get("gateway")
DOCKER_SOCKET = "docker.sock"
#: The path at which Docker's clients look by default. It is linked to the socket of the system-wide orchd, below.
_WELL_KNOWN = Path("/run", DOCKER_SOCKET)
_SYSTEM_SOCKET = Path("/run/orch", DOCKER_SOCKET)
_DOCKERD_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin:/snap/docker/current/bin"


def open_node_sockets(gateway: GatewayActivator, run_dir: Path, group: str, tls: Address | None) -> None:
    """Opens the node's Docker API sockets, ``docker.sock`` and the optional TLS port, and adds them to the gateway.

    The system-wide daemon also links /run/docker.sock to its socket, unless Docker is installed. An unusable TLS
    address is only logged, because the node's tasks do not depend on it.
    """
    gateway.add(GatewayListener("local"), unix_listener(run_dir / DOCKER_SOCKET, group=group))
    if run_dir / DOCKER_SOCKET == _SYSTEM_SOCKET:
        _remove_link()
        # If Docker is installed, leave the path to it even while it is stopped. A Docker that is installed later
        # replaces the link when it starts.
        if not shutil.which("dockerd", path=os.pathsep.join([_DOCKERD_PATH, *os.get_exec_path()])):
            with suppress(OSError):  # Another file already has that path.
                _WELL_KNOWN.symlink_to(_SYSTEM_SOCKET)
    if tls is None:
        return
    try:
        listening = tcp_listener(tls)
    except (OSError, ValueError) as error:
        log.warning("docker_tls.not_listening", why=str(error), advice="change --docker-tls and restart orchd")
    else:
        gateway.add(GatewayListener("tls"), listening)


def remove_node_sockets(run_dir: Path) -> None:
    """Removes the files that `open_node_sockets` created."""
    (run_dir / DOCKER_SOCKET).unlink(missing_ok=True)
    if run_dir / DOCKER_SOCKET == _SYSTEM_SOCKET:
        _remove_link()


def _remove_link() -> None:
    with suppress(OSError):
        if _WELL_KNOWN.readlink() == _SYSTEM_SOCKET:
            _WELL_KNOWN.unlink()


def tcp_listener(address: Address) -> socket.socket:
    """Returns a listening socket. Raises `OSError` or `ValueError` if the address cannot be used."""
    family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
    return socket.create_server((address.host, address.port), family=family, dualstack_ipv6=address.host == "::")
