"""Direct networks (macvlan and ipvlan), which attach tasks to the LAN of a host interface.

A direct network still has a router, which tracks its services and is reconciled like any other. No traffic passes
through it: each task's link is a child of the host interface and has an address in the LAN's subnet.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable
from dataclasses import dataclass

from orch_kernel import KernelError
from orch_network.addresses import family_of, mac_of
from orch_network.datapath.address_family import Side, Uplink
from orch_network.datapath.router import Router
from orch_network.datapath.task_link import LinkPlace, TaskLink
from orch_network.errors import Conflict
from orch_network.kernel import netns, sublinks
from orch_network.kernel import rtnetlink as rt
from orch_network.kernel.netlink import NETLINK_ROUTE, NetlinkSocket
from orch_network.protocol import Network
from orch_network.wire import Wire

#: Marks the VLAN interfaces that orch created and may therefore remove.
_ALIAS = "orch"


class Wires:
    """The host interfaces that direct networks use. VLAN interfaces are created on demand and removed when unused."""

    def __init__(self) -> None:
        self._link = NetlinkSocket(NETLINK_ROUTE)
        self._wanted: dict[str, str] = {}

    def want(self, network_id: str, parent: str) -> None:
        """Records that a network uses an interface."""
        self._wanted[network_id] = parent

    def release(self, network_id: str) -> None:
        """Releases a network's interface, and removes it if orch created it and no other network uses it."""
        self._wanted.pop(network_id, None)
        self.remove_stale()

    def remove_stale(self) -> list[tuple[str, str]]:
        """Removes unused VLAN interfaces that orch created. Returns the repairs as (kind, detail)."""
        stale = [
            link.name
            for link in rt.links_by_name(self._link).values()
            if link.alias == _ALIAS and link.name not in self._wanted.values()
        ]
        self._link.execute([rt.delete_link(name) for name in stale])
        return [("stale-vlan", f"interface {name} belongs to no network") for name in stale]

    def parent(self, name: str) -> rt.Link:
        """Returns a host interface. A missing VLAN interface such as ``eth0.10`` is created first."""
        links = rt.links_by_name(self._link)
        found = links.get(name)
        if found is not None:
            return found
        base, dot, number = name.rpartition(".")
        below = links.get(base) if dot and number.isdecimal() and 0 < int(number) < 4095 else None
        if below is None:
            raise Conflict(f"this node has no interface {name}: create it, or choose another parent")
        self._link.execute(sublinks.create_vlan(name, below.index, int(number), _ALIAS))
        made = rt.links_by_name(self._link).get(name)
        if made is None:
            raise KernelError(f"find interface {name}", errno.ENODEV)
        return made

    def attach(self, wire: Wire, mac: bytes, mtu: int, there: LinkPlace) -> None:
        """Creates a task's link."""
        parent = self.parent(wire.parent)
        wanted = sublinks.Sublink(
            kind=wire.kind,
            mode=wire.mode,
            parent=parent.index,
            name=there.name,
            index=there.index,
            mac=mac,
            mtu=min(mtu, parent.mtu),
            netns_fd=there.netns_fd,
        )
        self._link.execute([sublinks.create(wanted)])


@dataclass(frozen=True, slots=True)
class DirectNetworkContext:
    """State shared by all direct networks on a node. ``task_path`` returns the mount point of a task's namespace."""

    wires: Wires
    namespaces: netns.Namespaces
    task_path: Callable[[str], str]


class Segment(Router):
    """A macvlan or ipvlan network on this node."""

    def __init__(
        self, network: Network, uplink: Uplink, path: str, link_name: str, around: DirectNetworkContext
    ) -> None:
        super().__init__(network, uplink, path, link_name)
        wire = network.wire
        assert wire is not None
        self._wire = wire
        self._around = around
        around.wires.want(network.id, wire.parent)

    def wire_gateway(self, side: Side) -> bytes | None:
        """Returns the LAN's gateway, or b"" for an internal network."""
        return b"" if self.network.internal else side.gateway

    @property
    def links_ahead(self) -> bool:
        """Always False, because an unused link would be visible on the LAN."""
        return False

    def attach(self, task_id: str, addresses: tuple[bytes, ...], there: LinkPlace, spare: int = 0) -> None:
        """Creates a task's link on the parent interface."""
        assert not spare
        self._around.wires.attach(self._wire, mac_of(addresses[0]), self.network.mtu, there)
        self._hold(task_id, addresses)

    def _hold(self, task_id: str, addresses: tuple[bytes, ...]) -> None:
        self.tasks[task_id] = TaskLink(task_id, addresses, 0)
        self.task_of_address.update(dict.fromkeys(addresses, task_id))

    def adopt(self, task_id: str, addresses: tuple[bytes, ...]) -> bool:
        """Registers a task after a restart. Reconciling the task's namespace detects a missing link."""
        self._hold(task_id, addresses)
        return True

    def has_link(self, task_id: str) -> bool:
        """Returns whether the task is attached. Its link has no end in the router that could be checked."""
        return task_id in self.tasks

    def cut_off(self, task_id: str) -> None:
        """Removes a task's link immediately, like ``detach``."""
        self.detach(task_id)

    def detach(self, task_id: str) -> None:
        """Removes a task's link immediately, because the namespace may linger after the address is reassigned."""
        held = self.tasks.pop(task_id, None)
        if held is None:
            return
        for address in held.addresses:
            self.task_of_address.pop(address, None)
        path = self._around.task_path(task_id)
        if not self._around.namespaces.is_namespace(path):
            return
        fd = netns.open_namespace(path)
        try:
            with self._around.namespaces.inside(fd):
                link = NetlinkSocket(NETLINK_ROUTE)
        finally:
            os.close(fd)
        try:
            first = held.addresses[0]
            present = map(rt.read_address, link.dump(rt.list_addresses(family_of(first))))
            holders = {index for index, address, _ in present if address == first}
            links = rt.links_by_name(link).values()
            link.execute([rt.delete_link(each.name) for each in links if each.index in holders])
        finally:
            link.close()

    def leave_node(self) -> None:
        """Removes the network from the host and releases its parent interface."""
        super().leave_node()
        self._around.wires.release(self.network.id)
