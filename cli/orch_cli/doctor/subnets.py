"""Finds networks whose subnets overlap the routes of nodes."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable

from orch_cli.doctor.diagnosis import Finding
from orch_cli.output.listing import natural_key
from orch_model.network.features import DIRECT_DRIVERS
from orch_model.network.routes import nodes_by_route
from orch_proto.objects_pb2 import Network, Node


def subnet_clashes(networks: Iterable[Network], nodes: Iterable[Node]) -> list[Finding]:
    """Returns a finding for each subnet and route that overlap. macvlan and ipvlan share the LAN's subnet by design."""
    routes = nodes_by_route(nodes)
    subnets = [
        (network, ipaddress.ip_network(pool.subnet))
        for network in sorted(networks, key=lambda each: each.spec.annotations.name)
        if network.spec.driver not in DIRECT_DRIVERS
        for pool in network.ipam.pools
    ]
    return [
        Finding(
            "subnet",
            tuple(sorted(names, key=natural_key)),
            f"subnet {subnet} of network {network.spec.annotations.name} overlaps the route to {route}",
            f"tasks cannot reach hosts in {route if route.prefixlen > subnet.prefixlen else subnet}",
            _advice(network, str(subnet)),
        )
        for network, subnet in subnets
        for route, names in routes.items()
        if route.overlaps(subnet)
    ]


def _advice(network: Network, subnet: str) -> str:
    again = "remove its stack and deploy it again" if network.stack_id else "remove the network and create it again"
    if any(pool.subnet == subnet for pool in network.spec.ipam.pools):
        return f"{again} with another subnet"
    return f"{again}: the new subnet avoids all routes"
