"""Finds the tasks to which this node can send the requests for a service's routes."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from orch_agent.network.desired_state import LocalNode, is_reachable
from orch_proto import dispatcher_pb2 as dispatcher


@dataclass(frozen=True, slots=True)
class RouteEndpoint:
    """A task that may get new requests."""

    task_id: str
    spec_version: int
    #: Whether its node does not answer this one.
    is_silent: bool = False
    network_id: str = ""
    #: Its address on that network, which only the network's router can reach.
    address: str = ""
    #: The ports that routes lead to, in the present or the previous version.
    ports: frozenset[int] = frozenset()


def route_endpoints(
    service: dispatcher.ServiceEndpoints, local_node: LocalNode, spanning: Collection[str]
) -> list[RouteEndpoint]:
    """Returns the reachable tasks of a routed service. `spanning` holds the networks that extend to other nodes."""
    ports = frozenset((*(route.port for route in service.routes), *service.previous_ports.values()))
    return [
        RouteEndpoint(
            endpoint.task_id,
            endpoint.spec_version,
            endpoint.data_path_address in local_node.silent,
            attachment.network_id,
            endpoint.address.split("/")[0] or endpoint.address6,
            ports,
        )
        for attachment in service.networks
        for endpoint in attachment.endpoints
        if endpoint.takes_requests and is_reachable(endpoint, local_node, spans=attachment.network_id in spanning)
    ]
