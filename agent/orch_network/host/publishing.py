"""Applies changes of published ports to the stored state, the host's NAT tables, the routers and the port proxy."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Final

from msgspec.structs import replace

from orch_network import limits
from orch_network.addresses import parse_address
from orch_network.datapath.router import Router
from orch_network.errors import Conflict, InvalidRequest, NetworkLimitExceeded
from orch_network.host.node import HostNetwork
from orch_network.host.port_reservations import PortKey
from orch_network.protocol import PublishedPort
from orch_network.proxy.config import ProxyConfigWriter, is_fully_proxied
from orch_network.store import DesiredStateStore
from orch_network.validation import read_port

_KIND: Final = "port"


class PortPublisher:
    """Manages the node's published ports, and keeps the host's NAT tables, the routers and the port proxy in step.

    Args:
        store: The desired state on disk.
        node: The host's links and tables.
        proxy: Configures the port proxy for the ports that need it.
        routers: A live view of the routers by network ID.
        find_router: Returns a network's router, or raises UnknownObject.
        flush_flows: Schedules a conntrack flush. Called after a change that may have removed backends.
    """

    def __init__(
        self,
        store: DesiredStateStore,
        node: HostNetwork,
        proxy: ProxyConfigWriter,
        routers: Mapping[str, Router],
        *,
        find_router: Callable[[str], Router],
        flush_flows: Callable[[], None],
    ) -> None:
        self.ports: dict[PortKey, PublishedPort] = {}
        self._store = store
        self._node = node
        self._proxy = proxy
        self._routers = routers
        self._router = find_router
        self._flush_flows = flush_flows

    def for_network(self, network_id: str) -> dict[tuple[str, int], PublishedPort]:
        """Returns the published ports that lead to one network, keyed by (protocol, published port number)."""
        return {(port.protocol, port.published): port for port in self.ports.values() if port.network_id == network_id}

    def load(self) -> None:
        """Loads the published ports from disk at startup. Call ``restore`` after the routers have been restored."""
        for port in self._store.load(_KIND, read_port):
            if port.network_id in self._routers:
                self.ports[port.key] = port

    def restore(self) -> None:
        """Reserves the ports that `load` has read, and adds them to the desired state of the host's NAT tables.

        The next reconciliation applies them to the kernel and configures the port proxy.
        """
        self._node.add_desired(self.ports.values(), self._routers)

    def retry_reservations(self) -> list[tuple[str, str]]:
        """Publishes the ports that were blocked by a host process and are now free, and reconfigures the port proxy.

        Returns a (kind, detail) pair for each port that became free.
        """
        repairs = self._node.retry_reservations(self.ports.values(), self._routers)
        self._configure_proxy()
        return repairs

    def remove_all(self) -> None:
        """Forgets all published ports and stops the port proxy.

        The caller removes the host's tables and the routers.
        """
        self.ports.clear()
        self._proxy.remove()

    def _configure_proxy(self) -> None:
        """Configures the proxy for all ports that need it, except those that a host process is using."""
        taken = self._node.reservations.conflicts
        self._proxy.set_ports([port for key, port in self.ports.items() if key not in taken], self._routers)

    def set_all(self, ports: tuple[PublishedPort, ...]) -> None:
        """Replaces all of the node's published ports, in the stored state, the routers, the host and the port proxy.

        Raises:
            Conflict: A port is listed twice with different settings, or has two targets in one network.
            InvalidRequest: An endpoint is outside its port's network.
            UnknownObject: A port's network is not on this node.
        """
        desired: dict[PortKey, PublishedPort] = {}
        by_number: dict[int, list[PublishedPort]] = {}
        for port in ports:
            same_number = by_number.setdefault(port.published, [])
            _check_port(port, same_number, self._router(port.network_id))
            same_number.append(port)
            if desired.setdefault(port.key, port) != port:
                raise Conflict(
                    f"port {_describe(port)} is published twice; {desired[port.key].service_id} also uses it"
                )
        for key in self.ports.keys() - desired.keys():
            self._store.remove(_KIND, _store_key(self.ports[key]))
        for key, port in desired.items():
            if self.ports.get(key) != port:
                self._store.save(_KIND, _store_key(port), port)
        self.ports = desired
        for network_id, router in self._routers.items():
            router.set_ports(self.for_network(network_id))
        self._node.publish(desired.values(), self._routers)
        self._configure_proxy()
        self._flush_flows()

    def retain(self, keys: tuple[PortKey, ...]) -> None:
        """Closes all published ports except the given ones."""
        for key in self.ports.keys() - set(keys):
            self.remove(*key)

    def put(self, port: PublishedPort) -> None:
        """Adds or replaces one published port, in the stored state, its router, the host and the port proxy.

        Raises:
            Conflict: The port has a different target on another host address.
            InvalidRequest: An endpoint is outside the port's network.
            NetworkLimitExceeded: The node has too many published ports.
            UnknownObject: The port's network is not on this node.
        """
        current = self.ports.get(port.key)
        if current == port:
            return
        if current is None and len(self.ports) >= limits.MAX_PORTS:
            raise NetworkLimitExceeded(
                f"this node has reached its limit of {limits.MAX_PORTS} published ports; remove some first"
            )
        self._check_change(current, port)
        self._store.save(_KIND, _store_key(port), port)
        self.ports[port.key] = port
        router = self._routers[port.network_id]
        if current is not None and self._is_fully_proxied(current) != self._is_fully_proxied(port):
            self._node.unpublish_port(current)
        router.put_port(port)
        self._node.publish_port(port, router)
        # Most updates only change endpoints, which does not affect the proxy.
        if current is None or _proxy_settings(current) != _proxy_settings(port):
            self._configure_proxy()
        if current is not None and current.network_id != port.network_id:
            self._withdraw(current)  # Do this last, because clients use the old router until the host is updated.
        self._flush_flows()

    def _check_change(self, current: PublishedPort | None, port: PublishedPort) -> None:
        router = self._router(port.network_id)
        if current is None or current.network_id != port.network_id:
            _check_port(port, [other for key, other in self.ports.items() if key != port.key], router)
        elif replace(port, endpoints=current.endpoints) == current:
            # Only the endpoints have changed, so check just the new endpoints.
            new_endpoints = tuple(set(port.endpoints).difference(current.endpoints))
            _check_port(replace(port, endpoints=new_endpoints), (), router)
        else:
            # A port on several host addresses gets its new target one address at a time, so do not compare it with its
            # entries for the other addresses.
            _check_port(port, (), router)

    def _is_fully_proxied(self, port: PublishedPort) -> bool:
        return is_fully_proxied(port, self._routers[port.network_id].families)

    def remove(self, host_ip: str, protocol: str, published: int) -> None:
        """Closes a published port if it is open."""
        port = self.ports.get((host_ip, protocol, published))
        if port is None:
            return
        self._store.remove(_KIND, _store_key(port))
        del self.ports[port.key]
        try:
            self._node.unpublish_port(port)
            self._configure_proxy()
        finally:
            self._withdraw(port)
        self._flush_flows()

    def _withdraw(self, port: PublishedPort) -> None:
        """Removes a port from its network's router, unless the port is still published on another host address."""
        key = (port.protocol, port.published)
        if key not in self.for_network(port.network_id):
            self._routers[port.network_id].remove_port(key)


def _proxy_settings(port: PublishedPort) -> tuple[int, str, bool]:
    """Returns the settings of a published port that affect the port proxy."""
    return port.proxy_protocol, port.network_id, port.prefers_ipv4


def _check_port(port: PublishedPort, others: Iterable[PublishedPort], router: Router) -> None:
    """Validates a published port against its network and against the other published ports.

    Raises:
        InvalidRequest: One of the port's endpoints is outside the network.
        Conflict: The same port in the same network has a different target on another host address.
    """
    for address in port.endpoints:
        if router.state_for(parse_address(address, "endpoint")) is None:
            raise InvalidRequest(f"port {_describe(port)}: endpoint {address} is not in {router.subnets}")
    for other in others:
        is_same_port = (other.protocol, other.published) == (port.protocol, port.published)
        if not is_same_port or other.network_id != port.network_id:
            continue
        if (other.target, other.service_id) != (port.target, port.service_id):
            raise Conflict(
                f"port {_describe(port)} targets {port.service_id}:{port.target}, but on another host address "
                f"it targets {other.service_id}:{other.target}; a port can have only one target per network, "
                "so use another port"
            )


def _describe(port: PublishedPort) -> str:
    """Formats a port for messages, as in 192.0.2.1:8080/tcp."""
    address = f"{port.host_ip}:" if port.host_ip else ""
    if ":" in port.host_ip:
        address = f"[{port.host_ip}]:"
    return f"{address}{port.published}/{port.protocol}"


def _store_key(port: PublishedPort) -> str:
    """Returns the key under which a published port is saved in the store of desired state."""
    return f"{port.host_ip or 'any'}+{port.protocol}+{port.published}"
