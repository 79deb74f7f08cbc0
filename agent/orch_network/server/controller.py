"""The node's desired network state and the operations that change it.

Each operation validates its input, writes the desired state to disk, and then changes the kernel. If the process is
killed in between, the next one loads the desired state and repairs the kernel (see ``reconcile``).
"""

# pathlib is avoided to save memory.
# ruff: noqa: PTH103

from __future__ import annotations

import os
import socket
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Annotated

from msgspec import Meta, Struct
from msgspec.structs import replace

from orch_kernel import KernelError
from orch_kernel.fdstore import FdStore
from orch_kernel.loop import Loop, Timer
from orch_network import limits
from orch_network.addresses import IPV6, Family, family_of, parse_address
from orch_network.counters import Counters
from orch_network.datapath.direct_network import DirectNetwork, DirectNetworkContext, ParentInterfaces
from orch_network.datapath.encryption import Encryption
from orch_network.datapath.mtu import repair_mtus_at
from orch_network.datapath.router import Router
from orch_network.datapath.task_link import TaskLinkEnd
from orch_network.datapath.task_namespace import (
    FreshNamespace,
    InterfaceAddress,
    InterfacePlan,
    NamespacePool,
    ResolverSockets,
    configure_requests,
    create_namespace,
    enable_ipv6,
    families,
    update_routes,
    uses_tunnel,
)
from orch_network.datapath.uplink import Uplink
from orch_network.dns.server import DnsServer, DnsView
from orch_network.dns.zone import Zone
from orch_network.errors import Conflict, InvalidRequest, NetworkLimitExceeded, UnknownObject
from orch_network.host.node import HostNetwork
from orch_network.host.publishing import PortPublisher
from orch_network.host.uplinks import uplink_name
from orch_network.kernel import netns, vxlan
from orch_network.kernel.netlink import NetlinkSocket
from orch_network.protocol import Network, Task, TaskAddress
from orch_network.proxy.config import ProxyConfigWriter
from orch_network.server.cluster_subnets import ClusterSubnets
from orch_network.server.flows import FlowFlusher
from orch_network.server.peers import Peers
from orch_network.server.route_targets import RouteTargets
from orch_network.server.services import Services
from orch_network.server.uplink_allocator import UplinkAllocator
from orch_network.store import DesiredStateStore

_REFILL_AFTER_S = 0.05
KIND_NETWORK, KIND_TASK = "network", "task"


class StoredNetwork(Struct, frozen=True):
    """A network as stored in the journal of desired state, with the index of its uplink's subnet."""

    network: Network
    uplink: Annotated[int, Meta(ge=0, lt=limits.MAX_NETWORKS)]


@dataclass(frozen=True, slots=True)
class NetworkPaths:
    """The paths at which the network process mounts network namespaces, below its root directory."""

    root: str

    @property
    def namespaces(self) -> str:
        """The directory in which the namespaces of routers, tasks and encryption are bind-mounted."""
        return f"{self.root}/netns"

    @property
    def encryption(self) -> str:
        """The mount point of the encryption namespace."""
        return f"{self.namespaces}/encryption"

    def router(self, network_id: str) -> str:
        """Returns the mount point of the namespace of a network's router."""
        return f"{self.namespaces}/net-{network_id}"

    def task(self, task_id: str) -> str:
        """Returns the mount point of a task's namespace."""
        return f"{self.namespaces}/task-{task_id}"


class NetworkController:
    """The central object of the network process, which owns the node's networks, tasks, services and published ports.

    It creates and removes networks, and attaches and detaches tasks. Its members, such as ``services`` and
    ``publisher``, manage the rest.
    """

    def __init__(
        self,
        *,
        paths: NetworkPaths,
        loop: Loop,
        store: DesiredStateStore,
        keeper: FdStore,
        resolver: DnsServer,
        counters: Counters,
    ) -> None:
        self.paths = paths
        self.loop = loop
        self.store = store
        self.keeper = keeper
        self.resolver = resolver
        self.counters = counters
        self.namespaces = netns.Namespaces()
        self.pool = NamespacePool(self.namespaces)
        self.node = HostNetwork(store)
        self.parents = ParentInterfaces()
        self.encryption = Encryption(self.namespaces, paths.encryption)
        self.routers: dict[str, Router] = {}
        self.uplinks = UplinkAllocator(store, self.routers)
        self.cluster_subnets = ClusterSubnets(store, self.routers)
        self.peers = Peers(store, self.routers, self.encryption, self.node.overlay_filter)
        self.zones: dict[str, Zone] = {}
        self.tasks: dict[str, Task] = {}
        self.flows = FlowFlusher(loop, self.routers, self.node, counters)
        self.services = Services(store, self.zones, find_router=self.router, flush_flows=self.flows.schedule)
        self.publisher = PortPublisher(
            store,
            self.node,
            ProxyConfigWriter(f"{paths.root}/{limits.PROXY_DIRECTORY}", keeper),
            self.routers,
            find_router=self.router,
            flush_flows=self.flows.schedule,
        )
        self.route_targets = RouteTargets(store, self.node, self.routers)
        #: Whether the process removes all of orch's network configuration when it exits. Set by ``shutdown``.
        self.removes_all_on_exit = False
        self._pending_attaches: list[tuple[Task, FreshNamespace]] = []
        self._refill: Timer | None = None
        os.makedirs(paths.namespaces, mode=0o700, exist_ok=True)

    # ---- networks --------------------------------------------------------------------------------------------------
    def network_set(self, network: Network) -> None:
        """Creates a network on this node, with its router and DNS zone, or updates an existing network.

        Only the overlay settings, the MTU and the extra subnets can be updated.

        Raises:
            Conflict: Another setting differs from the existing network's, or the node lacks IPv6 or WireGuard that the
                network needs.
            NetworkLimitExceeded: The node has too many networks.
        """
        current = self.routers.get(network.id)
        if current is not None:
            if current.network != network and not self._update_network(current, network):
                subnets = [text for text in (current.network.subnet, current.network.subnet6) if text]
                raise Conflict(
                    f"network {network.id} already exists with different settings ({', '.join(subnets)}); "
                    "remove it first"
                )
            return
        if network.subnet6 and not netns.read_sysctl("ipv6/conf/all/forwarding"):
            raise Conflict(
                f"network {network.name} needs IPv6, which is disabled on this node; boot it without ipv6.disable=1"
            )
        uplink = self.uplinks.choose(network.id)
        self._release_vni(network)
        self.store.save(KIND_NETWORK, network.id, StoredNetwork(network, uplink.index))
        router = self.create_router(network, uplink)
        try:
            router.open(self.namespaces)
        except BaseException:
            self.store.remove(KIND_NETWORK, network.id)
            netns.release(router.path)
            raise
        self.routers[network.id] = router
        self.zones[network.id] = Zone(network.name)
        try:
            self.node.connect(router)
            self.repair_router(router)
        except BaseException:
            self._remove_network(router)
            raise
        self.flows.schedule()

    def _update_network(self, router: Router, network: Network) -> bool:
        """Applies new overlay settings, a new MTU and added subnets to an existing network.

        Returns False, and changes nothing, if any other setting differs, because those settings are immutable.
        """
        current = router.network
        with_old_settings = replace(
            network,
            vni=current.vni,
            underlay=current.underlay,
            vxlan_port=current.vxlan_port,
            mtu=current.mtu,
            extra_subnets=current.extra_subnets,
        )
        if with_old_settings != current:
            return False
        self._release_vni(network)
        self.store.save(KIND_NETWORK, network.id, StoredNetwork(network, router.uplink.index))
        router.update(network)
        self.repair_router(router)
        self.flows.schedule()
        if network.extra_subnets != current.extra_subnets:
            for task_id in router.tasks:
                if len(self.tasks[task_id].networks) > 1:  # otherwise the default route covers the new subnets
                    update_routes(self.namespaces, self.paths.task(task_id), self.plan(self.tasks[task_id]))
        if network.mtu != current.mtu:
            self.node.repair_uplinks(self.routers.values())
            for task_id in router.tasks:
                repair_mtus_at(self.namespaces, self.paths.task(task_id), self.desired_mtus(self.tasks[task_id]))
        return True

    def _release_vni(self, network: Network) -> None:
        """Frees this network's VNI on the node, by disconnecting any other network with the same VNI from the overlay.

        The kernel allows each VNI only once per node. A clash happens because the managers reuse the VNI of a removed
        network, while that network stays on this node until its last task has stopped.
        """
        if not network.vni:
            return
        for other in self.routers.values():
            if other.network.vni == network.vni and other.network.id != network.id:
                self._update_network(other, replace(other.network, vni=0, underlay=""))

    def desired_mtus(self, task: Task) -> dict[str, int]:
        """Returns the MTU that each of a task's interfaces should have, by interface name.

        Interfaces on direct (macvlan and ipvlan) networks are left out, because they keep their MTU.
        """
        mtus = {}
        for interface, attachment in zip(self.plan(task), task.networks, strict=True):
            network = self.routers[attachment.network_id].network
            if network.direct is None:
                mtus[interface.name] = network.mtu
        return mtus

    def create_router(self, network: Network, uplink: Uplink) -> Router:
        """Creates the `Router` object for a network, or a `DirectNetwork` for macvlan and ipvlan.

        The router's namespace is not created or opened until the caller calls ``open``.
        """
        path = self.paths.router(network.id)
        link_name = uplink_name(self.paths.root, network.id)
        if network.direct is not None:
            context = DirectNetworkContext(self.parents, self.namespaces, self.paths.task)
            return DirectNetwork(network, uplink, path, link_name, context)
        router = Router(network, uplink, path, link_name)
        router.overlay.remotes.peers = self.peers.addresses
        router.on_nodes_changed = self.node.overlay_filter.change_nodes
        return router

    def repair_router(self, router: Router, *, tables: bool = True) -> list[tuple[str, str]]:
        """Restores a router and its VXLAN device to the desired state. Returns a (kind, detail) pair for each repair.

        With ``tables=False``, the routes, neighbours and forwarding entries are skipped unless something else needed
        repair.
        """
        repairs: list[tuple[str, str]] = []
        router.block_subnets(self.cluster_subnets.subnets)
        vxlan_netlink = self._encryption_netlink(router)
        if router.needs_vxlan():
            self.node.create_vxlan(router, vxlan_netlink)
            repairs.append(("overlay-link", f"the VXLAN device of network {router.network.name} was missing"))
        # This is the safe moment to update the VXLAN filter: any old device is gone, and a new device is still down.
        self.node.overlay_filter.put_network(router)
        # Turn off reverse-path filtering on the uplink and the VXLAN device. New links inherit the strict filter that
        # is meant for the links of tasks.
        with self.namespaces.inside(router.fd):
            for link_name in (limits.ROUTER_UPLINK, limits.OVERLAY_LINK):
                name = f"ipv4/conf/{link_name}/rp_filter"
                if netns.read_sysctl(name) not in ("0", ""):
                    netns.write_sysctl(name, "0")
        return repairs + router.repair(self.namespaces, tables=tables or bool(repairs))

    def _encryption_netlink(self, router: Router) -> NetlinkSocket | None:
        """Returns the netlink socket for creating an encrypted network's VXLAN device, or None for other networks."""
        desired = router.overlay.desired
        if desired is None or not router.network.encrypted:
            return None
        # All encrypted networks share one WireGuard device.
        largest = max(other.network.mtu for other in (router, *self.routers.values()) if other.network.encrypted)
        mtu = largest + vxlan.overhead_bytes(family_of(desired.local))
        return self.encryption.vxlan_netlink(desired.local, router.network.wireguard_port, mtu)

    def network_remove(self, network_id: str) -> None:
        """Removes a network and its services, if it exists. Raises Conflict while tasks or ports use it."""
        router = self.routers.get(network_id)
        if router is None:
            return
        if router.tasks:
            raise Conflict(
                f"network {network_id} has {len(router.tasks)} tasks ({next(iter(router.tasks))} …): detach them first"
            )
        if router.ports:
            raise Conflict(f"network {network_id} has {len(router.ports)} published ports: remove them first")
        self._remove_network(router)

    def _remove_network(self, router: Router) -> None:
        network_id = router.network.id
        self.services.remove_network(router)
        self.store.remove(KIND_NETWORK, network_id)
        self.pool.discard(network_id)
        self.routers.pop(network_id, None)
        self.zones.pop(network_id, None)
        self.node.disconnect(router.link_name)
        router.release_host_resources()
        router.close()
        netns.release(router.path)
        self.node.overlay_filter.remove_network(router)

    def router(self, network_id: str) -> Router:
        """Returns a network's router, or raises UnknownObject."""
        router = self.routers.get(network_id)
        if router is None:
            raise UnknownObject(f"network {network_id} is not on this node")
        return router

    # ---- tasks -----------------------------------------------------------------------------------------------------
    def attach(self, task: Task) -> str:
        """Gives a task a network namespace that is connected to its networks, and returns the namespace's path.

        Repeating the call with the same values has no effect. The caller must call ``finish_attaches`` afterwards.

        Raises:
            Conflict: The task is already attached with other settings.
            NetworkError: `check_task` rejects the task.
        """
        started = time.monotonic()
        current = self.tasks.get(task.task_id)
        if current is not None:
            # A change of `confined` is not a conflict, because it applies only to new links.
            if current != replace(task, confined=current.confined):
                raise Conflict(f"task {task.task_id} is attached with different addresses: detach it first")
            return self.paths.task(task.task_id)
        self.check_task(task)
        plan = self.plan(task)
        self.store.save(KIND_TASK, task.task_id, task)
        fresh = self.pool.take(task.networks[0].network_id if task.networks else "")
        try:
            self._build(task, plan, fresh)
        except BaseException as failure:
            self._undo(task, fresh)
            if fresh.router is None or not isinstance(failure, KernelError):
                self.store.remove(KIND_TASK, task.task_id)
                raise
            # The pooled namespace's link was deleted externally. Retry with a new namespace.
            fresh = create_namespace(self.namespaces)
            try:
                self._build(task, plan, fresh)
            except BaseException:
                self._undo(task, fresh)
                self.store.remove(KIND_TASK, task.task_id)
                raise
        self.tasks[task.task_id] = task
        self._pending_attaches.append((task, fresh))
        self.counters.attach.add(time.monotonic() - started)
        return self.paths.task(task.task_id)

    def finish_attaches(self) -> None:
        """Completes recent attaches after their response was sent: starts serving DNS, and refills the namespace pool.

        Deferring this work lets the task start sooner. DNS queries that arrive early wait in the sockets.
        """
        while self._pending_attaches:
            task, fresh = self._pending_attaches.pop()
            fresh.release()
            self.serve_dns(task, fresh.sockets)
            if task.networks:
                self.pool.mark_used(self.routers[task.networks[0].network_id])
        self.refill_pool()

    def _undo(self, task: Task, fresh: FreshNamespace) -> None:
        for address in task.networks:
            self.routers[address.network_id].detach(task.task_id)
        fresh.close()
        netns.release(self.paths.task(task.task_id))

    def refill_pool(self) -> None:
        """Schedules a refill of the pool of task namespaces, for when attach requests have paused.

        The refill is debounced, so that creating namespaces does not delay a burst of attaches.
        """
        if self._refill is not None:
            self._refill.cancel()
        self._refill = self.loop.after(_REFILL_AFTER_S, self._refill_some)

    def _refill_some(self) -> None:
        self._refill = None
        self.loop.when_idle(self.pool.refill_one)

    def check_task(self, task: Task) -> None:
        """Checks that a task can be attached to its networks with the addresses that it asks for.

        Raises:
            Conflict: Another task has one of the addresses.
            InvalidRequest: An address is not a valid task address in its network.
            NetworkLimitExceeded: The node has too many attached tasks.
            UnknownObject: One of the networks is not on this node.
        """
        if len(self.tasks) >= limits.MAX_TASKS:
            raise NetworkLimitExceeded(
                f"this node has reached its limit of {limits.MAX_TASKS} attached tasks; detach some first"
            )
        for attachment in task.networks:
            router = self.router(attachment.network_id)
            for text in filter(None, (attachment.address, attachment.address6)):
                address = parse_address(text, "address")
                state = router.state_for(address)
                if state is None or address in (state.gateway, state.subnet.network):
                    raise InvalidRequest(
                        f"address {text} of task {task.task_id} is not a valid task address in "
                        f"{router.subnets} of network {router.network.name}; allocate another address"
                    )
                other_task_id = router.task_of_address.get(address)
                if other_task_id is not None:
                    raise Conflict(f"address {text} belongs to task {other_task_id}: detach that task first")

    def _build(self, task: Task, plan: Sequence[InterfacePlan], fresh: FreshNamespace) -> None:
        netns.pin(fresh.fd, self.paths.task(task.task_id))
        for interface, attachment in zip(plan, task.networks, strict=True):
            router = self.routers[attachment.network_id]
            spare = fresh.spare if router is fresh.router else 0
            end = TaskLinkEnd(interface.name, interface.index, fresh.fd, task.confined)
            router.attach(task.task_id, interface.addresses, end, spare)
        if fresh.router is None or len(plan) > 1:
            self.enable_ipv6(plan, fresh.fd)
        fresh.link.execute(configure_requests(plan, prelinked=fresh.router is not None))
        for attachment in task.networks:
            router = self.routers[attachment.network_id]
            if router.supports_prelinking and router is not fresh.router:  # its veth pair was created just now
                router.activate_link(router.tasks[task.task_id].index)

    def enable_ipv6(self, plan: Sequence[InterfacePlan], namespace_fd: int) -> None:
        """Enters a task's namespace, and enables IPv6 on the interfaces that have an IPv6 address in ``plan``."""
        if IPV6 in families(plan):
            with self.namespaces.inside(namespace_fd):
                enable_ipv6(plan)

    def plan(self, task: Task) -> list[InterfacePlan]:
        """Returns the desired configuration of a task's interfaces, one for each of its networks.

        The task's default network gets the default routes. If that network lacks IPv4 or IPv6, another network gets the
        default route for that family, preferably a network that is not internal.
        """
        routers = [self.routers[attachment.network_id] for attachment in task.networks]
        # The default network comes first, and internal ones last.
        order = sorted(routers, key=lambda router: (router.network.id != task.default_network, router.network.internal))
        default_routers: dict[Family, Router] = {}
        for router in order:
            for family in router.families:
                default_routers.setdefault(family, router)
        return [
            InterfacePlan(position, _interface_addresses(attachment, routers[position], default_routers))
            for position, attachment in enumerate(task.networks)
        ]

    def serve_dns(self, task: Task, sockets: ResolverSockets) -> None:
        """Starts answering a task's DNS queries."""
        ordered = sorted(task.networks, key=lambda attachment: attachment.network_id != task.default_network)
        networks = [self.routers[attachment.network_id].network for attachment in ordered]
        zones = [self.zones[network.id] for network in networks if not network.isolated]
        may_forward = any(not network.internal for network in networks)
        path = self.paths.task(task.task_id)
        open_socket = partial(self.namespaces.open_socket, path)
        has_tunnel = partial(uses_tunnel, self.namespaces, path, len(networks))
        view = DnsView(task.task_id, zones, may_forward, task.resolvers, open_socket, has_tunnel, task.stack_id)
        self.resolver.serve(view, sockets)
        self.loop.soon(lambda: self._store_sockets(task.task_id))

    def _store_sockets(self, task_id: str) -> None:
        """Passes a task's DNS sockets to the container shim (keeper), which keeps them open.

        The task's queries then wait in the sockets while the network process restarts.
        """
        sockets = self.resolver.sockets_of(task_id)
        if sockets is not None:
            self.keeper.put(f"dns-udp+{task_id}", [sockets.udp.fileno()])
            self.keeper.put(f"dns-tcp+{task_id}", [sockets.tcp.fileno()])

    def detach(self, task_id: str) -> None:
        """Detaches a task from all its networks, stops its DNS service, and releases its network namespace.

        The kernel removes the task's links later, in batches. Nothing happens if the task is not attached.
        """
        started = time.monotonic()
        task = self.tasks.get(task_id)
        if task is None:
            return
        self.store.remove(KIND_TASK, task_id)
        del self.tasks[task_id]
        failure: KernelError | None = None
        for attachment in task.networks:
            try:
                self.routers[attachment.network_id].detach(task_id)
            except KernelError as error:
                failure = error  # finish the cleanup first: the task is forgotten, so a retry would do nothing
        self.resolver.stop(task_id)
        self.keeper.drop(f"dns-udp+{task_id}")
        self.keeper.drop(f"dns-tcp+{task_id}")
        netns.release(self.paths.task(task_id))
        self.flows.schedule()
        self.counters.detach.add(time.monotonic() - started)
        if failure is not None:
            raise failure


def _interface_addresses(
    attachment: TaskAddress, router: Router, default_routers: Mapping[Family, Router]
) -> tuple[InterfaceAddress, ...]:
    addresses = []
    for state in router.family_states:
        text = state.family.pick(attachment.address, attachment.address6)
        if text:
            address = InterfaceAddress(
                parse_address(text, "address"),
                state.subnet,
                is_default=default_routers[state.family] is router,
                lan_gateway=router.lan_gateway(state),
                extra_subnets=state.extra_subnets,
            )
            addresses.append(address)
    return tuple(addresses)


def adopt_sockets(inherited_fds: dict[str, int], task_id: str) -> ResolverSockets | None:
    """Takes a task's DNS sockets out of the descriptors that the container shim kept open during a restart.

    Returns None if the UDP or the TCP socket is missing, in which case the other socket is closed.
    """
    udp = inherited_fds.pop(f"dns-udp+{task_id}", None)
    tcp = inherited_fds.pop(f"dns-tcp+{task_id}", None)
    if udp is not None and tcp is not None:
        sockets = ResolverSockets(socket.socket(fileno=udp), socket.socket(fileno=tcp))
        sockets.udp.setblocking(False)  # noqa: FBT003 -- the standard library's signature
        sockets.tcp.setblocking(False)  # noqa: FBT003 -- the standard library's signature
        return sockets
    for fd in (udp, tcp):
        if fd is not None:
            os.close(fd)
    return None
