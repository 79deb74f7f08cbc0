"""The node's own sockets for the Docker Engine API: ``docker.sock`` and the optional TLS port."""

from __future__ import annotations

import socket
from pathlib import Path

from orch_agent.gateway.activation import GatewayActivator
from orch_model.gateway_listeners import GatewayListener
from orch_rpc.addresses import Address
from orch_rpc.servers import unix_listener
from orch_support import loggers

log = loggers.get("gateway")
DOCKER_SOCKET = "docker.sock"


def open_node_sockets(gateway: GatewayActivator, run_dir: Path, group: str, tls: Address | None) -> None:
    """Opens the sockets. An unusable TLS address is only logged, because the node's tasks do not depend on it."""
    gateway.add(GatewayListener("local"), unix_listener(run_dir / DOCKER_SOCKET, group=group))
    if tls is None:
        return
    try:
        listening = tcp_listener(tls)
    except (OSError, ValueError) as error:
        log.warning("docker_tls.not_listening", why=str(error), advice="change --docker-tls and restart orchd")
    else:
        gateway.add(GatewayListener("tls"), listening)


def tcp_listener(address: Address) -> socket.socket:
    """Returns a listening socket. Raises `OSError` or `ValueError` if the address cannot be used."""
    family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
    return socket.create_server((address.host, address.port), family=family, dualstack_ipv6=address.host == "::")
