"""A blocking client of the network process, for tests and tools (the agent's own client is asynchronous)."""

from __future__ import annotations

import socket
from collections.abc import Iterable, Sequence
from types import TracebackType
from typing import Any, Self

from orch_kernel.buffers import enlarge_buffers
from orch_network import limits, protocol
from orch_network.errors import ConnectionLost, NetworkError
from orch_network.protocol import Network, Peer, PublishedPort, Service, Task, to_json


class NetworkClient:
    """A connection to the control socket. Methods raise the error that the process reports, or ConnectionLost."""

    def __init__(self, path: str, timeout_s: float = 10.0) -> None:
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._socket.settimeout(timeout_s)
        self._seq = 0
        try:
            enlarge_buffers(self._socket, 2 * limits.MAX_MESSAGE_BYTES)
            self._socket.connect(path)
        except OSError as failure:
            self._socket.close()
            raise ConnectionLost(f"cannot reach the network process at {path}: {failure}; is it running?") from failure

    def close(self) -> None:
        """Closes the connection."""
        self._socket.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def call(self, op: str, **arguments: object) -> Any:
        """Calls an operation and returns the ``ok`` field of the response."""
        self._seq += 1
        packet = protocol.request(self._seq, op, **arguments)
        try:
            self._socket.send(packet)
            data = self._socket.recv(limits.MAX_MESSAGE_BYTES)
        except OSError as failure:
            raise ConnectionLost(
                f"{op}: the network process did not respond ({failure}); reconnect and retry"
            ) from failure
        if not data:
            raise ConnectionLost(f"{op}: the network process closed the connection; reconnect and retry")
        response = protocol.decode(data)
        if response.get("seq") != self._seq:
            raise NetworkError(f"{op}: the response has sequence number {response.get('seq')}, expected {self._seq}")
        return protocol.read_response(response)

    def encryption_key(self) -> str:
        """Returns the node's WireGuard public key, or "" if the kernel lacks WireGuard."""
        return str(self.call(protocol.OP_KEY)["key"])

    def peers_set(self, peers: Iterable[Peer]) -> None:
        """Replaces the table of the other nodes."""
        self.call(protocol.OP_PEERS_SET, peers=[to_json(peer) for peer in peers])

    def network_set(self, network: Network) -> None:
        """Creates or updates a network."""
        self.call(protocol.OP_NETWORK_SET, network=to_json(network))

    def network_remove(self, network_id: str) -> None:
        """Removes a network that no task or port uses."""
        self.call(protocol.OP_NETWORK_REMOVE, id=network_id)

    def subnets_set(self, subnets: Iterable[str]) -> None:
        """Replaces the cluster's subnets, which routers never forward to the node."""
        self.call(protocol.OP_SUBNETS_SET, subnets=list(subnets))

    def attach(self, task: Task) -> str:
        """Attaches a task and returns the path of its namespace."""
        return protocol.read_attached(self.call(protocol.OP_ATTACH, task=to_json(task)))

    def detach(self, task_id: str) -> None:
        """Detaches a task."""
        self.call(protocol.OP_DETACH, task_id=task_id)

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
