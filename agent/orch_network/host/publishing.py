"""The published ports of the node: wanted, on disk, in its tables, in the routers that they lead to, at the proxy."""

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
    """See the module.

    Args:
        store: the wanted state on disk.
        node: links and tables of the node.
        proxy: takes the connections of ports that ask for it.
        routers: by network id; the engine's own, which changes.
        find_router: gives a wanted network's router, or raises NotFound.
        forget_flows: called after a change that may have removed backends.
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
        """The ports that lead into a network, by (protocol, published)."""
        return ports_of_network(self.ports.values(), network_id)

    def load(self) -> None:
        """After a start: read what is wanted from disk; ``restore`` is for when the routers know it."""
        for port in self._store.load(_KIND, read_port):
            if port.network_id in self._routers:
                self.ports[port.key] = port

    def restore(self) -> None:
        """Have the node want what was loaded; a reconciliation does the rest, and tells the proxy."""
        self._node.expect(self.ports.values(), self._routers)

    def claim_again(self) -> list[tuple[str, str]]:
        """Publish what programs of the node have given up; returns (kind, what was wrong)."""
        found = self._node.claim_again(self.ports.values(), self._routers)
        self._order_proxy()
        return found

    def remove_all(self) -> None:
        """Have the proxy end; node and routers are taken down as a whole."""
        self.ports.clear()
        self._proxy.remove()

    def _order_proxy(self) -> None:
        """Have the proxy listen for all ports that need it, but for those that a program of the node has."""
        taken = self._node.claims.refused
        self._proxy.want([port for key, port in self.ports.items() if key not in taken], self._routers)

    def set_all(self, ports: tuple[PublishedPort, ...]) -> None:
        """Replace all published ports of the node."""
        if ports and len(ports) == len(self.ports) and {port.key: port for port in ports} == self.ports:
            return  # The agent repeats the complete state periodically.
        wanted: dict[tuple[str, str, int], PublishedPort] = {}
        by_number: dict[int, list[PublishedPort]] = {}
        for port in ports:
            same_number = by_number.setdefault(port.published, [])
            check_port(port, same_number, self._router(port.network_id))
            same_number.append(port)
            if wanted.setdefault(port.key, port) != port:
                raise Conflict(f"port {describe(port)} is published twice: by {wanted[port.key].service_id} as well")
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
        """Close all published ports except these."""
        for key in self.ports.keys() - set(keys):
            self.remove(*key)

    def put(self, port: PublishedPort) -> None:
        """Add or replace one published port."""
        present = self.ports.get(port.key)
        if present == port:
            return
        if present is None and len(self.ports) >= limits.MAX_PORTS:
            raise NetworkLimitExceeded(f"this node publishes {limits.MAX_PORTS} ports, the limit: remove some first")
        check_port(port, [other for key, other in self.ports.items() if key != port.key], self._router(port.network_id))
        self._store.save(_KIND, port_file(port), port)
        self.ports[port.key] = port
        router = self._routers[port.network_id]
        if present is not None and self._is_the_proxys(present) != self._is_the_proxys(port):
            self._node.unpublish_one(present)
        router.put_port(port)
        self._node.publish_one(port, router)
        # Changes of the tasks alone, which are many, are the balancer's: nobody else needs to hear of them.
        if present is None or _way_in(present) != _way_in(port):
            self._order_proxy()
        if present is not None and present.network_id != port.network_id:
            self._withdraw(present)  # last: until the node leads elsewhere, clients come by it
        self._forget_flows()

    def _is_the_proxys(self, port: PublishedPort) -> bool:
        return is_the_proxys(port, self._routers[port.network_id].families)

    def remove(self, host_ip: str, protocol: str, published: int) -> None:
        """Close one published port; one that is closed is fine."""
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
        """Take a port out of its router unless another address of the node still leads to it."""
        key = (port.protocol, port.published)
        if key not in self.of_network(port.network_id):
            self._routers[port.network_id].remove_port(key)


def _way_in(port: PublishedPort) -> tuple[int, str]:
    """What decides who takes a port's connections, and where they go next."""
    return port.proxy_protocol, port.network_id
