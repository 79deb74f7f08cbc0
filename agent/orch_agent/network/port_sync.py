"""Keeps the published ports in the network process in sync with the services that are assigned to the node."""

from msgspec import structs

from orch_agent.assignments import AssignedObjects
from orch_agent.errors import LinkRefused
from orch_agent.faults import FaultBoundary
from orch_agent.network.desired_state import (
    LocalNode,
    published_ports,
    spanning_networks,
)
from orch_agent.network.port_conflicts import addresses_at
from orch_agent.network.requests import NetworkRequests
from orch_agent.network.sent_ports import Ports, SentPorts, key_fields
from orch_agent.packet_client import JsonObject, PacketLink
from orch_model.network.published_ports import is_interface_name
from orch_network import protocol


class PortSync:
    """Computes the ports that this node should publish, and sends the changes to the network process.

    With `forwarded`, another process forwards connections from the host, as in rootless mode. Each port is then opened
    on all of the node's addresses, whatever host address was requested.
    """

    def __init__(self, link: PacketLink, requests: NetworkRequests, *, forwarded: bool) -> None:
        self._link = link
        self._requests = requests
        self.sent = SentPorts(forwarded=forwarded)
        self._is_closed = False

    def close(self) -> list[str]:
        """Marks all published ports as permanently closed, without sending anything yet.

        Returns the IDs of the services that have ports. The caller must send them again for the ports to close.
        """
        self._is_closed = True
        return list(self.sent.by_service)

    async def compare(self, present: JsonObject) -> None:
        """Sends all published ports again if their checksum differs from that in the network process's digest."""
        # All ports are set in one request, so leave out those on networks that the network process lacks. Otherwise,
        # one refused network would keep all other ports closed.
        ports = self.sent.effective(present.get("networks"))
        if protocol.checksum(ports.values()) != present.get("ports"):
            await self._set_ports(ports)

    async def _set_ports(self, ports: Ports) -> None:
        """Replaces all published ports, in one request if possible. Unchanged ports stay open throughout."""
        try:
            await self._link.call_now(protocol.OP_PORTS_SET, {"ports": protocol.to_json(list(ports.values()))})
        except LinkRefused:  # the list is too large for a packet, or one of its items is refused
            await self._requests.send(protocol.OP_PORTS_KEEP, ports=[*map(key_fields, ports)])
            for port in ports.values():
                await self._requests.send_about(port.network_id, protocol.OP_PORT_PATCH, port=protocol.to_json(port))

    async def send(self, service_id: str, assigned: AssignedObjects, local_node: LocalNode) -> None:
        """Sends the network process the requests that open, change or close a service's published ports."""
        for operation, fields in self.changes(service_id, assigned, local_node):
            if operation == protocol.OP_PORT_PATCH:
                await self._requests.send_about(fields["port"]["network_id"], operation, **fields)
            else:
                await self._requests.send(operation, **fields)

    def has_moved(self, service_id: str, assigned: AssignedObjects, local_node: LocalNode) -> bool:
        """Returns whether a service's ports must be sent again, because an interface's addresses may have changed.

        That is the case if the service publishes a port on a named interface, and its ports now differ from those that
        were sent.
        """
        if not any(is_interface_name(port.host_ip) for port in assigned.services[service_id].ports):
            return False
        return self._desired(service_id, assigned, local_node) != self.sent.by_service.get(service_id, {})

    def changes(
        self, service_id: str, assigned: AssignedObjects, local_node: LocalNode
    ) -> list[tuple[str, JsonObject]]:
        """Returns the (operation, fields) requests that bring a service's published ports up to date.

        The ports are recorded as sent, so the caller must send the requests to the network process.
        """
        desired = self._desired(service_id, assigned, local_node)
        sent = self.sent.by_service.get(service_id, {})
        closed = {port.published for key, port in sent.items() if key not in desired}
        requests = []
        if closed:
            # A port that moves to another service is pointed at that service first, so that it never closes.
            for other_id, other in assigned.services.items():
                if other_id != service_id and any(port.published_port in closed for port in other.ports):
                    requests += self.sent.requests(other_id, self._desired(other_id, assigned, local_node))
        return requests + self.sent.requests(service_id, desired)

    def _desired(self, service_id: str, assigned: AssignedObjects, local_node: LocalNode) -> Ports:
        """Returns the ports to publish for a service, by key. Empty until its ingress network is assigned here."""
        service = assigned.services.get(service_id)
        if self._is_closed or service is None:
            return {}
        if service.ingress_network_id not in assigned.networks:
            return {}
        with FaultBoundary(service_id):
            ports = published_ports(service, local_node, spanning_networks(service, assigned.networks, local_node))
            # Many servers listen only on 0.0.0.0. They must stay reachable if their user has not asked for IPv6.
            if assigned.networks[service.ingress_network_id].spec.has_ipv6_by_default:
                ports = [structs.replace(port, prefers_ipv4=port.protocol == "tcp") for port in ports]
            at_addresses = (
                structs.replace(port, host_ip=address) for port in ports for address in addresses_at(port.host_ip)
            )
            return {port.key: port for port in at_addresses}
        return {}
