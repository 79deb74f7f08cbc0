"""Direct networks (macvlan and ipvlan), which attach tasks to the LAN of a host interface.

A direct network still has a router, which tracks its services and is reconciled like any other. No traffic passes
through it: each task's link is a child of the host interface and has an address in the LAN's subnet.
"""

from __future__ import annotations

import errno
from collections.abc import Callable
from dataclasses import dataclass
from typing import override

from orch_kernel import KernelError
from orch_network.addresses import family_of, mac_of
from orch_network.datapath.address_family import FamilyState
from orch_network.datapath.router import Router
from orch_network.datapath.task_link import TaskLink, TaskLinkEnd
from orch_network.datapath.uplink import Uplink
from orch_network.errors import Conflict
from orch_network.kernel import netns, sublinks
from orch_network.kernel import rtnetlink as rt
from orch_network.kernel.netlink import NETLINK_ROUTE, NetlinkSocket
from orch_network.protocol import DirectSettings, Network

#: The interface alias that marks the VLAN interfaces which orch has created and may therefore remove.
_ALIAS = "orch"


class ParentInterfaces:
    """Manages the host interfaces that are the parents of macvlan and ipvlan networks.

    VLAN interfaces are created on demand, and removed when no network uses them any more.
    """

    def __init__(self) -> None:
        self._link = NetlinkSocket(NETLINK_ROUTE)
        self._parents: dict[str, str] = {}

    def acquire(self, network_id: str, parent: str) -> None:
        """Records that a network uses the host interface ``parent``, which protects the interface from removal."""
        self._parents[network_id] = parent

    def release(self, network_id: str) -> None:
        """Records that a network no longer uses its parent interface, and removes orch's unused VLAN interfaces."""
        self._parents.pop(network_id, None)
        self.remove_stale()

    def remove_stale(self) -> list[tuple[str, str]]:
        """Removes the VLAN interfaces that orch created and no network uses. Returns a (kind, detail) pair for each."""
        stale = [
            link.name
            for link in rt.links_by_name(self._link).values()
            if link.alias == _ALIAS and link.name not in self._parents.values()
        ]
        self._link.execute([rt.delete_link(name) for name in stale])
        return [("stale-vlan", f"interface {name} belongs to no network") for name in stale]

    def parent(self, name: str) -> rt.Link:
        """Returns the host interface with this name, first creating it if it is a missing VLAN such as ``eth0.10``.

        Raises:
            Conflict: The node has no such interface, and the name is not that of a VLAN on an existing interface.
        """
        links = rt.links_by_name(self._link)
        existing = links.get(name)
        if existing is not None:
            return existing
        base, dot, number = name.rpartition(".")
        is_vlan_id = number.isdecimal() and 0 < int(number) < 4095
        base_link = links.get(base) if dot and is_vlan_id else None
        if base_link is None:
            raise Conflict(f"this node has no interface {name}: create it, or choose another parent")
        self._link.execute(sublinks.create_vlan(name, base_link.index, int(number), _ALIAS))
        created = rt.links_by_name(self._link).get(name)
        if created is None:
            raise KernelError(f"find interface {name}", errno.ENODEV)
        return created

    def attach(self, settings: DirectSettings, mac: bytes, mtu: int, task_end: TaskLinkEnd) -> None:
        """Creates a macvlan or ipvlan link in a task's namespace, as a child of the network's parent interface."""
        parent = self.parent(settings.parent)
        sublink = sublinks.Sublink(
            kind=settings.kind,
            mode=settings.mode,
            parent=parent.index,
            name=task_end.name,
            index=task_end.index,
            mac=mac,
            mtu=min(mtu, parent.mtu),
            netns_fd=task_end.netns_fd,
        )
        self._link.execute([sublinks.create(sublink)])


@dataclass(frozen=True, slots=True)
class DirectNetworkContext:
    """The state that all direct (macvlan and ipvlan) networks on a node share.

    ``task_path`` takes a task ID and returns the mount point of that task's network namespace.
    """

    parents: ParentInterfaces
    namespaces: netns.Namespaces
    task_path: Callable[[str], str]


class DirectNetwork(Router):
    """A macvlan or ipvlan network on this node."""

    def __init__(
        self, network: Network, uplink: Uplink, path: str, link_name: str, context: DirectNetworkContext
    ) -> None:
        super().__init__(network, uplink, path, link_name)
        assert network.direct is not None
        self._settings = network.direct
        self._context = context
        context.parents.acquire(network.id, self._settings.parent)

    @override
    def lan_gateway(self, state: FamilyState) -> bytes | None:
        """Returns the LAN's gateway for the default route of tasks, or b"" if the network is internal and has none."""
        return b"" if self.network.internal else state.gateway

    @property
    @override
    def supports_prelinking(self) -> bool:
        """Whether pooled namespaces may be linked to this network before they have a task.

        Always False for a direct network, because an unused link would be visible on the LAN.
        """
        return False

    @override
    def attach(self, task_id: str, addresses: tuple[bytes, ...], task_end: TaskLinkEnd, spare: int = 0) -> None:
        """Creates a task's macvlan or ipvlan link on the parent interface, and records the task's addresses."""
        assert not spare
        self._context.parents.attach(self._settings, mac_of(addresses[0]), self.network.mtu, task_end)
        self._register(task_id, addresses)

    def _register(self, task_id: str, addresses: tuple[bytes, ...]) -> None:
        self.tasks[task_id] = TaskLink(task_id, addresses, 0)
        self.task_of_address.update(dict.fromkeys(addresses, task_id))

    @override
    def adopt(self, task_id: str, addresses: tuple[bytes, ...]) -> bool:
        """Registers an already attached task after the network process has restarted, and always returns True.

        The task's link is not checked here. If it is missing, the reconciliation of the task's namespace notices.
        """
        self._register(task_id, addresses)
        return True

    @override
    def has_link(self, task_id: str) -> bool:
        """Returns whether the task is registered as attached to this network.

        The link itself cannot be checked, because a macvlan or ipvlan link has no end in the router's namespace.
        """
        return task_id in self.tasks

    @override
    def delete_link(self, task_id: str) -> None:
        """Deletes a task's link immediately. On a direct network, `detach` already does exactly that."""
        self.detach(task_id)

    @override
    def detach(self, task_id: str) -> None:
        """Detaches a task from the network, and immediately deletes its macvlan or ipvlan link.

        The deletion cannot be left to the kernel, because the task's namespace may linger after its address has been
        assigned to another task.
        """
        task_link = self.tasks.pop(task_id, None)
        if task_link is None:
            return
        for address in task_link.addresses:
            self.task_of_address.pop(address, None)
        path = self._context.task_path(task_id)
        if not self._context.namespaces.is_namespace(path):
            return
        with self._context.namespaces.open_rtnetlink(path) as link:
            first = task_link.addresses[0]
            current = map(rt.read_address, link.dump(rt.list_addresses(family_of(first))))
            with_address = {index for index, address, _ in current if address == first}
            links = rt.links_by_name(link).values()
            link.execute([rt.delete_link(interface.name) for interface in links if interface.index in with_address])

    @override
    def release_host_resources(self) -> None:
        """Removes the network from the host and releases its parent interface."""
        super().release_host_resources()
        self._context.parents.release(self.network.id)
