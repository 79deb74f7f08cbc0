"""A blocking client of the network process, for tests and tools (the agent's own client is asynchronous)."""

from __future__ import annotations

import socket
from collections.abc import Iterable
from types import TracebackType
from typing import Any, Self

from orch_kernel.buffers import enlarge_buffers
from orch_network import limits, protocol
from orch_network.errors import ConnectionLost, NetworkFailure
from orch_network.protocol import Network, NodeKey, PublishedPort, Service, Task, to_json


class NetworkClient:
    """One connection. Every method raises the failure that the process reports, or ConnectionLost."""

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
        """End the connection."""
        self._socket.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def call(self, op: str, **arguments: object) -> Any:
        """Any operation; returns its ``ok``."""
        self._seq += 1
        packet = protocol.request(self._seq, op, **arguments)
        try:
            self._socket.send(packet)
            data = self._socket.recv(limits.MAX_MESSAGE_BYTES)
        except OSError as failure:
            raise ConnectionLost(
                f"{op}: the network process did not answer ({failure}); connect and repeat"
            ) from failure
        if not data:
            raise ConnectionLost(f"{op}: the network process closed the connection; connect and repeat")
        answer = protocol.decode(data)
        if answer.get("seq") != self._seq:
            raise NetworkFailure(f"{op}: an answer with number {answer.get('seq')}, expected {self._seq}")
        return protocol.read_answer(answer)

    def encryption_key(self) -> str:
        """The node's public key for encrypted networks; empty where the kernel has no WireGuard."""
        return str(self.call(protocol.OP_KEY)["key"])

    def encryption_keys_set(self, keys: Iterable[NodeKey]) -> None:
        """Replace the keys of other nodes."""
        self.call(protocol.OP_KEYS_SET, keys=[to_json(key) for key in keys])

    def network_set(self, network: Network) -> None:
        """Want a network."""
        self.call(protocol.OP_NETWORK_SET, network=to_json(network))

    def network_remove(self, network_id: str) -> None:
        """Forget a network that no task and no port uses."""
        self.call(protocol.OP_NETWORK_REMOVE, id=network_id)

    def subnets_set(self, subnets: Iterable[str]) -> None:
        """Replace the cluster's subnets, which routers never forward to the node."""
        self.call(protocol.OP_SUBNETS_SET, subnets=list(subnets))

    def attach(self, task: Task) -> str:
        """Attach a task; returns the path of its namespace."""
        return protocol.read_attached(self.call(protocol.OP_ATTACH, task=to_json(task)))

    def detach(self, task_id: str) -> None:
        """Detach a task."""
        self.call(protocol.OP_DETACH, task_id=task_id)

    def services_set(self, network_id: str, services: Iterable[Service]) -> None:
        """Replace all services of a network."""
        self.call(protocol.OP_SERVICES_SET, network_id=network_id, services=[to_json(each) for each in services])

    def service_patch(self, network_id: str, service: Service) -> None:
        """Add or replace one service."""
        self.call(protocol.OP_SERVICE_PATCH, network_id=network_id, service=to_json(service))

    def service_remove(self, network_id: str, service_id: str) -> None:
        """Forget one service."""
        self.call(protocol.OP_SERVICE_REMOVE, network_id=network_id, service_id=service_id)

    def ports_set(self, ports: Iterable[PublishedPort]) -> None:
        """Replace all published ports."""
        self.call(protocol.OP_PORTS_SET, ports=[to_json(each) for each in ports])

    def port_patch(self, port: PublishedPort) -> None:
        """Add or replace one published port."""
        self.call(protocol.OP_PORT_PATCH, port=to_json(port))

    def port_remove(self, protocol_name: str, published: int, host_ip: str = "") -> None:
        """Close one published port."""
        self.call(protocol.OP_PORT_REMOVE, protocol=protocol_name, published=published, host_ip=host_ip)

    def flows_settle(self) -> bool:
        """Have nothing more sent to backends that were removed; False: ask again, an answer of one is on its way."""
        return bool(self.call(protocol.OP_FLOWS_SETTLE)["settled"])

    def status(self) -> dict[str, Any]:
        """Wanted against kernel, warnings, counters."""
        return dict(self.call(protocol.OP_STATUS))

    def stats(self) -> dict[str, Any]:
        """Counters."""
        return dict(self.call(protocol.OP_STATS))

    def reconcile(self) -> list[dict[str, str]]:
        """Compare and repair now; returns the repairs."""
        return list(self.call(protocol.OP_RECONCILE)["repairs"])

    def shutdown(self, *, remove: bool = False) -> None:
        """End the process; with ``remove``, take down all that it made."""
        self.call(protocol.OP_SHUTDOWN, remove=remove)
