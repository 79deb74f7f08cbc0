"""Applies changes of published ports to the store, the host's tables, the routers and the proxy."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from orch_network import limits
from orch_network.datapath.router import Router
from orch_network.errors import Conflict, NetworkLimitExceeded
from orch_network.host.node import NodeSide
from orch_network.host.ports import check_port, describe, port_file, ports_of_network
from orch_network.protocol import PublishedPort, read_port
from orch_network.proxy.desired import ProxyOrders, is_the_proxys
from orch_network.store import WantedStore

_KIND: Final = "port"


class Publishing:
    """The node's published ports.

    Args:
        store: The desired state on disk.
        node: The host's links and tables.
        proxy: Configures the proxy for the ports that need it.
        routers: A live view of the routers by network ID.
        find_router: Returns a network's router, or raises UnknownObject.
        forget_flows: Called after a change that may have removed backends.
    """

    def __init__(
        self,
        store: WantedStore,
        node: NodeSide,
        proxy: ProxyOrders,
        routers: Mapping[str, Router],
        *,
        find_router: Callable[[str], Router],
        forget_flows: Callable[[], None],
    ) -> None:
        self.ports: dict[tuple[str, str, int], PublishedPort] = {}
        self._store = store
        self._node = node
        self._proxy = proxy
        self._routers = routers
        self._router = find_router
        self._forget_flows = forget_flows

    def of_network(self, network_id: str) -> dict[tuple[str, int], PublishedPort]:
        """Returns a network's published ports by (protocol, published)."""
        return ports_of_network(self.ports.values(), network_id)

    def load(self) -> None:
        """Loads the ports from disk at startup. Call ``restore`` after the routers have been restored."""
        for port in self._store.load(_KIND, read_port):
            if port.network_id in self._routers:
                self.ports[port.key] = port

    def restore(self) -> None:
        """Passes the loaded ports to the host. The next reconciliation applies them and configures the proxy."""
        self._node.expect(self.ports.values(), self._routers)

    def claim_again(self) -> list[tuple[str, str]]:
        """Publishes ports that host programs have released. Returns the repairs as (kind, detail)."""
        found = self._node.claim_again(self.ports.values(), self._routers)
        self._order_proxy()
        return found

    def remove_all(self) -> None:
        """Clears the ports and stops the proxy. The caller removes the host's tables and the routers."""
        self.ports.clear()
        self._proxy.remove()

    def _order_proxy(self) -> None:
        """Configures the proxy for all ports that need it, except those that a host program is using."""
        taken = self._node.claims.refused
        self._proxy.want([port for key, port in self.ports.items() if key not in taken], self._routers)

    def set_all(self, ports: tuple[PublishedPort, ...]) -> None:
        """Replaces all published ports."""
        if ports and len(ports) == len(self.ports) and {port.key: port for port in ports} == self.ports:
            return  # The agent repeats the complete state periodically.
        wanted: dict[tuple[str, str, int], PublishedPort] = {}
        by_number: dict[int, list[PublishedPort]] = {}
        for port in ports:
            same_number = by_number.setdefault(port.published, [])
            check_port(port, same_number, self._router(port.network_id))
            same_number.append(port)
            if wanted.setdefault(port.key, port) != port:
                raise Conflict(f"port {describe(port)} is published twice; {wanted[port.key].service_id} also uses it")
        for key in self.ports.keys() - wanted.keys():
            self._store.remove(_KIND, port_file(self.ports[key]))
        for key, port in wanted.items():
            if self.ports.get(key) != port:
                self._store.save(_KIND, port_file(port), port)
        self.ports = wanted
        for network_id, router in self._routers.items():
            router.set_ports(self.of_network(network_id))
        self._node.publish(wanted.values(), self._routers)
        self._order_proxy()
        self._forget_flows()

    def keep(self, keys: tuple[tuple[str, str, int], ...]) -> None:
        """Closes all published ports except the given ones."""
        for key in self.ports.keys() - set(keys):
            self.remove(*key)

    def put(self, port: PublishedPort) -> None:
        """Adds or replaces a published port."""
        present = self.ports.get(port.key)
        if present == port:
            return
        if present is None and len(self.ports) >= limits.MAX_PORTS:
            raise NetworkLimitExceeded(
                f"this node has reached its limit of {limits.MAX_PORTS} published ports; remove some first"
            )
        check_port(port, [other for key, other in self.ports.items() if key != port.key], self._router(port.network_id))
        self._store.save(_KIND, port_file(port), port)
        self.ports[port.key] = port
        router = self._routers[port.network_id]
        if present is not None and self._is_the_proxys(present) != self._is_the_proxys(port):
            self._node.unpublish_one(present)
        router.put_port(port)
        self._node.publish_one(port, router)
        # Most updates only change endpoints, which does not affect the proxy.
        if present is None or _way_in(present) != _way_in(port):
            self._order_proxy()
        if present is not None and present.network_id != port.network_id:
            self._withdraw(present)  # last, because clients use the old router until the host is updated
        self._forget_flows()

    def _is_the_proxys(self, port: PublishedPort) -> bool:
        return is_the_proxys(port, self._routers[port.network_id].families)

    def remove(self, host_ip: str, protocol: str, published: int) -> None:
        """Closes a published port if it is open."""
        port = self.ports.get((host_ip, protocol, published))
        if port is None:
            return
        self._store.remove(_KIND, port_file(port))
        del self.ports[port.key]
        try:
            self._node.unpublish_one(port)
            self._order_proxy()
        finally:
            self._withdraw(port)
        self._forget_flows()

    def _withdraw(self, port: PublishedPort) -> None:
        """Removes a port from its router, unless it is still published on another host address."""
        key = (port.protocol, port.published)
        if key not in self.of_network(port.network_id):
            self._routers[port.network_id].remove_port(key)


def _way_in(port: PublishedPort) -> tuple[int, str]:
    """Returns the settings of a port that affect the proxy."""
    return port.proxy_protocol, port.network_id
