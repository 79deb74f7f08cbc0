"""Summarises the IP routes of a node's host, so that orch's networks can avoid the address ranges in use.

Each node reports its routes in its description. A network whose subnet overlapped such a route would hide it.
"""

import ipaddress
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from orch_proto import defaults
from orch_proto.objects_pb2 import Node

Subnet = ipaddress.IPv4Network | ipaddress.IPv6Network
#: The shortest prefix length that counts, by IP version. Broader routes act as default routes, such as a VPN's
#: 0.0.0.0/1 or fd00::/8, and cannot be avoided.
_SHORTEST_PREFIX: Final = {4: 8, 6: 9}


def _is_relevant(route: Subnet) -> bool:
    is_special = route.is_link_local or route.is_loopback or route.is_multicast
    return route.prefixlen >= _SHORTEST_PREFIX[route.version] and not is_special


def _outermost(routes: Iterable[Subnet]) -> list[Subnet]:
    prefixes: list[Subnet] = []
    for route in sorted(routes, key=lambda network: (network.version, int(network.network_address), network.prefixlen)):
        if not prefixes or route.network_address not in prefixes[-1]:
            prefixes.append(route)
    return prefixes


def summarize(routes: Iterable[Subnet]) -> list[str]:
    """Condenses a host's IP routes into at most `defaults.NODE_ROUTES` sorted prefixes that cover them.

    Link-local, loopback, multicast and very broad routes are left out.
    """
    prefixes = _outermost(filter(_is_relevant, routes))
    while len(prefixes) > defaults.NODE_ROUTES:
        # Widen the most specific routes first. Prefix lengths of the two families are compared as fractions.
        longest = max(network.prefixlen / network.max_prefixlen for network in prefixes)
        prefixes = _outermost(
            network.supernet() if network.prefixlen / network.max_prefixlen == longest else network
            for network in prefixes
        )
    return [str(route) for route in prefixes]


def nodes_by_route(nodes: Iterable[Node]) -> dict[Subnet, list[str]]:
    """Maps each IP route that nodes report to the host names of those nodes. Invalid entries are ignored."""
    reported: dict[str, list[str]] = {}
    for node in nodes:
        for text in node.description.routes[: defaults.NODE_ROUTES]:
            reported.setdefault(text, []).append(node.description.hostname or node.id)
    routes = {}
    for text, names in reported.items():
        with suppress(ValueError):
            route = ipaddress.ip_network(text)
            if _is_relevant(route):
                routes[route] = names
    return routes
