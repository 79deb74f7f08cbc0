"""A blocking client with a method for each operation that the tests use."""

from collections.abc import Iterable, Sequence
from typing import Any

from orch_network import client, protocol
from orch_network.protocol import Peer, PublishedPort, Service, to_json


class NetworkClient(client.NetworkClient):
    """A connection to the control socket."""

    def encryption_key(self) -> str:
        """Returns the node's WireGuard public key, or "" if the kernel lacks WireGuard."""
        return str(self.call(protocol.OP_KEY)["key"])

    def peers_set(self, peers: Iterable[Peer]) -> None:
        """Replaces the table of the other nodes."""
        self.call(protocol.OP_PEERS_SET, peers=[to_json(peer) for peer in peers])

    def subnets_set(self, subnets: Iterable[str]) -> None:
        """Replaces the cluster's subnets, which routers never forward to the node."""
        self.call(protocol.OP_SUBNETS_SET, subnets=list(subnets))

    def forwarding_set(self, mode: str) -> None:
        """Sets whose packets the host forwards."""
        self.call(protocol.OP_FORWARDING_SET, mode=mode)

    def firewall_set(self, *, enabled: bool) -> None:
        """Sets whether orch lets its traffic through the host's firewall."""
        self.call(protocol.OP_FIREWALL_SET, enabled=enabled)

    def services_set(self, network_id: str, services: Sequence[Service]) -> None:
        """Replaces all services of a network."""
        self.call(protocol.OP_SERVICES_KEEP, network_id=network_id, ids=[service.id for service in services])
        for service in services:
            self.service_patch(network_id, service)

    def service_patch(self, network_id: str, service: Service) -> None:
        """Adds or replaces a service."""
        self.call(protocol.OP_SERVICE_PATCH, network_id=network_id, service=to_json(service))

    def service_remove(self, network_id: str, service_id: str) -> None:
        """Removes a service."""
        self.call(protocol.OP_SERVICE_REMOVE, network_id=network_id, service_id=service_id)

    def ports_set(self, ports: Iterable[PublishedPort]) -> None:
        """Replaces all published ports."""
        self.call(protocol.OP_PORTS_SET, ports=[to_json(entry) for entry in ports])

    def port_patch(self, port: PublishedPort) -> None:
        """Adds or replaces a published port."""
        self.call(protocol.OP_PORT_PATCH, port=to_json(port))

    def port_remove(self, protocol_name: str, published: int, host_ip: str = "") -> None:
        """Closes a published port."""
        self.call(protocol.OP_PORT_REMOVE, protocol=protocol_name, published=published, host_ip=host_ip)

    def flows_settle(self) -> bool:
        """Flushes the flows to removed backends. Returns False if a reply is in flight and the caller must retry."""
        return bool(self.call(protocol.OP_FLOWS_SETTLE)["settled"])

    def status(self) -> dict[str, Any]:
        """Returns the desired and actual object counts, warnings and counters."""
        return dict(self.call(protocol.OP_STATUS))

    def stats(self) -> dict[str, Any]:
        """Returns the counters."""
        return dict(self.call(protocol.OP_STATS))

    def reconcile(self) -> list[dict[str, str]]:
        """Reconciles immediately and returns the repairs."""
        return list(self.call(protocol.OP_RECONCILE)["repairs"])

    def shutdown(self, *, remove: bool = False) -> None:
        """Stops the process. With ``remove``, it first deletes everything it created."""
        self.call(protocol.OP_SHUTDOWN, remove=remove)
