"""Finds the tasks to which this node can send the requests for a service's routes."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from orch_agent.network.desired_state import LocalNode, is_reachable
from orch_agent.packet_client import PacketLink
from orch_network import protocol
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


class RoutedTasks:
    """The tasks of routed services that the network process can already reach, and HAProxy's addresses for them."""

    def __init__(self, link: PacketLink) -> None:
        self._link = link
        #: The only user that may connect to the addresses from `set_route_targets`.
        self.haproxy_user_id = 0
        #: By service ID.
        self.endpoints: dict[str, list[RouteEndpoint]] = {}
        #: The IDs of the services that have addresses, and of those whose change has not been passed on yet.
        self.with_targets: set[str] = set()
        self.changed: set[str] = set()

    def record(self, service_id: str, endpoints: list[RouteEndpoint] | None) -> None:
        """Records a service's tasks, or None if this node serves no route to it."""
        if endpoints is not None:
            self.endpoints[service_id] = endpoints
        elif self.endpoints.pop(service_id, None) is None:
            return
        self.changed.add(service_id)

    def route_endpoints(self, service_id: str) -> list[RouteEndpoint]:
        """Returns the tasks of a service to which this node can send new requests."""
        return self.endpoints.get(service_id, [])

    async def set_route_targets(
        self, service_id: str, targets: Collection[tuple[str, int]]
    ) -> dict[tuple[str, int], str]:
        """Replaces the (task ID, port) pairs of a service that HAProxy's user can connect to.

        A target keeps its address while it is in the set, also after its task has left `route_endpoints`, and across
        restarts of the agent and the network process.

        Returns:
            The address of each target, as ``IPV4:PORT`` or ``[IPV6]:PORT``. A new target is left out if its task is
            not in `route_endpoints` with that port, or if this node could not create the task's network.

        Raises:
            LinkLost: the network process does not respond. `NetworkSync.on_flushed` is called when it is back.
            LinkRefused: the node has too many targets.
        """
        places = {
            (each.task_id, port): (each.network_id, each.address)
            for each in self.route_endpoints(service_id)
            for port in each.ports  # a compromised HAProxy may claim to have servers on others
        }
        wanted = list(dict.fromkeys(targets))
        (self.with_targets.add if wanted else self.with_targets.discard)(service_id)
        fields = {
            "service_id": service_id,
            "user_id": self.haproxy_user_id,
            "targets": [protocol.to_json(protocol.RouteTarget(*each, *places.get(each, ()))) for each in wanted],
        }
        addresses = (await self._link.call(protocol.OP_TARGETS_SET, fields))["addresses"]
        return {target: address for target, address in zip(wanted, addresses, strict=True) if address}
