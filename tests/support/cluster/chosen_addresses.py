"""Playgrounds whose nodes form their cluster at addresses that the test chooses."""

from support.cluster.playground_driver import Playground
from support.network.netlab import tool


def ip(playground: Playground, node: int, arguments: str) -> None:
    """Runs ``ip`` in a node's network namespace."""
    tool(str(playground.node_layout(node).namespace_path), "ip", *arguments.split())


def replace_address(playground: Playground, node: int, address: str) -> None:
    """Gives a node this address, with its prefix length, in place of its IPv4 address and default route."""
    ip(playground, node, "-4 address flush dev eth0")
    # The node still serves its metrics at the old address.
    ip(playground, node, f"address add {playground.node_layout(node).address}/32 dev lo")
    ip(playground, node, f"address add {address} dev eth0 {'nodad' if ':' in address else ''}")


def join(playground: Playground, node: int, address: str, manager: str) -> None:
    """Joins a node as a worker at an address. `manager` is the first node's address, as in a URL."""
    token = playground.orch("cluster", "token", "worker", "--quiet").stdout.strip()
    playground.run_on(node, "orch", "cluster", "join", "--advertise-addr", address, "--token", token, manager)
