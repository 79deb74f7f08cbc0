"""The node's network as a whole: what is wanted, and the operations that change it.

Each operation checks first, then writes the wanted state to disk, then changes the kernel. A process killed in between
finds the wanted state at its next start and repairs the kernel (``reconcile``).
"""

# pathlib is not loaded in this small process
# ruff: noqa: PTH103

from __future__ import annotations

import os
import socket
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial

from orch_kernel import KernelError
from orch_kernel.fdstore import FdStore
from orch_kernel.loop import Loop, Timer
from orch_network import limits
from orch_network.addresses import IPV6, family_of, parse_address
from orch_network.counters import Counters
from orch_network.datapath.address_family import Uplink
from orch_network.datapath.direct_network import DirectNetworkContext, Segment, Wires
from orch_network.datapath.encryption import Encryption
from orch_network.datapath.mtu import repair_mtus_at
from orch_network.datapath.router import Router
from orch_network.datapath.task_link import LinkPlace
from orch_network.datapath.task_namespace import (
    FreshNamespace,
    InterfacePlan,
    NamespacePool,
    ResolverSockets,
    TaskAddress,
    configure_requests,
    enable_ipv6,
    families,
    make_namespace,
    update_routes,
)
from orch_network.dns.resolver import DnsView, Resolver
from orch_network.dns.upstream import UpstreamServers
from orch_network.dns.zone import Zone
from orch_network.errors import Conflict, InvalidRequest, NetworkLimitExceeded, UnknownObject
from orch_network.host.node import NodeSide, free_uplink, uplink_name
from orch_network.host.publishing import Publishing
from orch_network.kernel import netns, vxlan
from orch_network.kernel.netlink import NetlinkSocket
from orch_network.protocol import Network, Task
from orch_network.proxy.desired import ProxyOrders
from orch_network.server.cluster_subnets import ClusterSubnets
from orch_network.server.services import Services
from orch_network.store import WantedStore

_REFILL_AFTER_S = 0.05
_FORGET_AFTER_S = 0.1
#: How long the answer to a datagram that was sent to a removed backend is waited for, and how often is looked.
_ANSWER_S, _LOOK_S = 0.1, 0.005

KIND_NETWORK, KIND_TASK = "network", "task"


@dataclass(frozen=True, slots=True)
class NetworkPaths:
    """Where things are under ROOT."""

    root: str

    @property
    def wanted(self) -> str:
        """The folder of the wanted state."""
        return f"{self.root}/wanted"

    @property
    def namespaces(self) -> str:
        """The folder of mounted namespaces."""
        return f"{self.root}/netns"

    @property
    def encryption(self) -> str:
        """Where the namespace of encrypted traffic is mounted."""
        return f"{self.namespaces}/encryption"

    def router(self, network_id: str) -> str:
        """Where a network's router is mounted. A task whose id begins like this has another path all the same."""
        return f"{self.namespaces}/net-{network_id}"

    def task(self, task_id: str) -> str:
        """Where a task's namespace is mounted."""
        return f"{self.namespaces}/task-{task_id}"


class NetworkController:
    """Wanted state in, kernel state out."""

    def __init__(
        self,
        *,
        places: NetworkPaths,
        loop: Loop,
        store: WantedStore,
        keeper: FdStore,
        resolver: Resolver,
        counters: Counters,
    ) -> None:
        self.places = places
        self.loop = loop
        self.store = store
        self.keeper = keeper
        self.resolver = resolver
        self.counters = counters
        self.namespaces = netns.Namespaces()
        self.pool = NamespacePool(self.namespaces)
        self.node = NodeSide()
        self.wires = Wires()
        self.encryption = Encryption(self.namespaces, places.encryption)
        self.routers: dict[str, Router] = {}
        self.cluster_subnets = ClusterSubnets(store, self.routers)
        self.zones: dict[str, Zone] = {}
        self.tasks: dict[str, Task] = {}
        self.services = Services(store, self.zones, find_router=self.router, forget_flows=self.forget_flows_soon)
        self.publishing = Publishing(
            store,
            self.node,
            ProxyOrders(f"{places.root}/{limits.PROXY_FOLDER}", keeper),
            self.routers,
            find_router=self.router,
            forget_flows=self.forget_flows_soon,
        )
        self._unsettled: list[tuple[Task, FreshNamespace]] = []
        self._refill: Timer | None = None
        self._forgetting: Timer | None = None
        self._patient_until = 0.0
        os.makedirs(places.namespaces, mode=0o700, exist_ok=True)

    # ---- networks --------------------------------------------------------------------------------------------------
    def network_set(self, network: Network) -> None:
        """Want a network. Its subnet, gateway, name and isolation cannot change while it exists."""
        present = self.routers.get(network.id)
        if present is not None:
            if present.network != network and not self._update_network(present, network):
                subnets = [text for text in (present.network.subnet, present.network.subnet6) if text]
                raise Conflict(
                    f"network {network.id} exists with other settings ({', '.join(subnets)}): remove it before you set "
                    "it anew"
                )
            return
        if network.subnet6 and not netns.read_sysctl("ipv6/conf/all/forwarding"):
            raise Conflict(
                f"network {network.name} has IPv6, and the kernel of this node has not: boot it without ipv6.disable=1"
            )
        uplink = free_uplink({router.uplink.index for router in self.routers.values()})
        self.store.save(KIND_NETWORK, network.id, {"network": network, "uplink": uplink.index})
        router = self.make_router(network, uplink)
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
            self.complete_router(router)
        except BaseException:
            self._forget_network(router)
            raise

    def _update_network(self, router: Router, network: Network) -> bool:
        """Take over what may change: overlay settings and added subnets. False if anything else differs."""
        present = router.network
        carried = {name: getattr(present, name) for name in ("vni", "underlay", "vxlan_port", "mtu", "extra_subnets")}
        if replace(network, **carried) != present:
            return False
        self.store.save(KIND_NETWORK, network.id, {"network": network, "uplink": router.uplink.index})
        router.update(network)
        self.complete_router(router)
        if network.extra_subnets != present.extra_subnets:
            for task_id in router.tasks:
                if len(self.tasks[task_id].networks) > 1:
                    update_routes(self.namespaces, self.places.task(task_id), self.plan(self.tasks[task_id]))
        if network.mtu != present.mtu:
            self.node.repair_uplinks(self.routers.values())
            for task_id in router.tasks:
                repair_mtus_at(self.namespaces, self.places.task(task_id), self.wanted_mtus(self.tasks[task_id]))
        return True

    def wanted_mtus(self, task: Task) -> dict[str, int]:
        """The MTU of each link inside a task, by name; a link on a wire keeps that of the wire."""
        routers = zip(self.plan(task), (self.routers[each.network_id] for each in task.networks), strict=True)
        return {plan.name: router.network.mtu for plan, router in routers if router.network.wire is None}

    def make_router(self, network: Network, uplink: Uplink) -> Router:
        """A router, not yet opened."""
        path, link_name = self.places.router(network.id), uplink_name(self.places.root, network.id)
        if network.wire is not None:
            around = DirectNetworkContext(self.wires, self.namespaces, self.places.task)
            return Segment(network, uplink, path, link_name, around)
        return Router(network, uplink, path, link_name)

    def complete_router(self, router: Router) -> list[tuple[str, str]]:
        """Make a router what it should be, its VXLAN device included; returns (kind, what was wrong)."""
        found: list[tuple[str, str]] = []
        router.block_subnets(self.cluster_subnets.subnets)
        carrier = self._encrypting_carrier(router)
        if router.lacks_overlay():
            self.node.carry(router, carrier)
            found.append(("overlay-link", f"the VXLAN device of network {router.network.name} was missing"))
        with self.namespaces.inside(router.fd):
            for link_name in (limits.ROUTER_UPLINK, limits.OVERLAY_LINK):
                name = f"ipv4/conf/{link_name}/rp_filter"
                if netns.read_sysctl(name) not in ("0", ""):
                    netns.write_sysctl(name, "0")
        return found + router.repair(self.namespaces)

    def _encrypting_carrier(self, router: Router) -> NetlinkSocket | None:
        """Where the VXLAN device of an encrypted network is made; None for others."""
        wanted = router.overlay.wanted
        if wanted is None or not router.network.encrypted:
            return None
        largest = max(other.network.mtu for other in (router, *self.routers.values()) if other.network.encrypted)
        mtu = largest + vxlan.overhead_bytes(family_of(wanted.local))
        return self.encryption.carrier(wanted.local, wanted.port + 1, mtu)

    def network_remove(self, network_id: str) -> None:
        """Forget a network with its services; refused while tasks or ports use it. One that is gone is fine."""
        router = self.routers.get(network_id)
        if router is None:
            return
        if router.tasks:
            raise Conflict(
                f"network {network_id} has {len(router.tasks)} tasks ({next(iter(router.tasks))} …): detach them first"
            )
        if router.ports:
            raise Conflict(f"network {network_id} has {len(router.ports)} published ports: remove them first")
        self._forget_network(router)

    def _forget_network(self, router: Router) -> None:
        network_id = router.network.id
        self.services.forget_network(router)
        self.store.remove(KIND_NETWORK, network_id)
        self.pool.forget(network_id)
        self.routers.pop(network_id, None)
        self.zones.pop(network_id, None)
        self.node.disconnect(router.link_name)
        router.leave_node()
        router.close()
        netns.release(router.path)

    def router(self, network_id: str) -> Router:
        """The router of a wanted network."""
        router = self.routers.get(network_id)
        if router is None:
            raise UnknownObject(f"network {network_id} is not on this node: send network_set first")
        return router

    # ---- tasks -----------------------------------------------------------------------------------------------------
    def attach(self, task: Task) -> str:
        """Give a task its namespace, whose path is returned, and links; again with the same values is fine.

        ``settle_attached`` has to follow.
        """
        began = time.monotonic()
        present = self.tasks.get(task.task_id)
        if present is not None:
            # Earlier versions did not record the stack.
            if replace(present, stack_id=task.stack_id) != task:
                raise Conflict(f"task {task.task_id} is attached with other addresses: detach it first")
            return self.places.task(task.task_id)
        self._check_task(task)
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
            # Somebody has taken the link away that was made in advance.
            fresh = make_namespace(self.namespaces)
            try:
                self._build(task, plan, fresh)
            except BaseException:
                self._undo(task, fresh)
                self.store.remove(KIND_TASK, task.task_id)
                raise
        self.tasks[task.task_id] = task
        self._unsettled.append((task, fresh))
        self.counters.attach.add(time.monotonic() - began)
        return self.places.task(task.task_id)

    def settle_attached(self) -> None:
        """What a task needs that was attached, but nobody has to wait for. Its queries wait in its sockets."""
        while self._unsettled:
            task, fresh = self._unsettled.pop()
            fresh.release()
            self.serve_names(task, fresh.sockets)
            if task.networks:
                self.pool.expect(self.routers[task.networks[0].network_id])
        self.refill_pool()

    def _undo(self, task: Task, fresh: FreshNamespace) -> None:
        for address in task.networks:
            self.routers[address.network_id].detach(task.task_id)
        fresh.close()
        netns.release(self.places.task(task.task_id))

    def refill_pool(self) -> None:
        """Fill the pool once no attach has come for a moment: making a namespace must not stand in a request's way."""
        if self._refill is not None:
            self._refill.cancel()
        self._refill = self.loop.after(_REFILL_AFTER_S, self._refill_some)

    def _refill_some(self) -> None:
        self._refill = None
        self.loop.when_idle(self.pool.refill_one)

    def _check_task(self, task: Task) -> None:
        if len(self.tasks) >= limits.MAX_TASKS:
            raise NetworkLimitExceeded(f"this node has {limits.MAX_TASKS} attached tasks, the limit: detach some first")
        for each in task.networks:
            router = self.router(each.network_id)
            for text in filter(None, (each.address, each.address6)):
                address = parse_address(text, "address")
                side = router.side(address)
                if side is None or address in (side.gateway, side.subnet.network):
                    raise InvalidRequest(
                        f"address {text} of task {task.task_id} is not a task's address in {router.subnets} of "
                        f"network {router.network.name}: ask the allocator for another"
                    )
                holder = router.task_of_address.get(address)
                if holder is not None:
                    raise Conflict(f"address {text} belongs to task {holder}: detach that one first")

    def _build(self, task: Task, plan: Sequence[InterfacePlan], fresh: FreshNamespace) -> None:
        netns.keep(fresh.fd, self.places.task(task.task_id))
        for each, where in zip(plan, task.networks, strict=True):
            router = self.routers[where.network_id]
            spare = fresh.spare if router is fresh.router else 0
            router.attach(task.task_id, each.addresses, LinkPlace(each.name, each.index, fresh.fd), spare)
        if fresh.router is None or len(plan) > 1:
            self.enable_ipv6(plan, fresh.fd)
        fresh.link.execute(configure_requests(plan, linked_ahead=fresh.router is not None))
        for where in task.networks:
            router = self.routers[where.network_id]
            if router.links_ahead and router is not fresh.router:  # a veth pair that was created just now
                router.activate_link(router.tasks[task.task_id].index)

    def enable_ipv6(self, plan: Sequence[InterfacePlan], namespace_fd: int) -> None:
        """Let IPv6 onto the links of a task that have it; nothing at all for others."""
        if IPV6 in families(plan):
            with self.namespaces.inside(namespace_fd):
                enable_ipv6(plan)

    def plan(self, task: Task) -> list[InterfacePlan]:
        """The interfaces of a task. Where its default network lacks a family, that one leaves by another."""
        routers = [self.routers[each.network_id] for each in task.networks]
        order = sorted(routers, key=lambda each: (each.network.id != task.default_network, each.network.internal))
        defaults = {family: each for each in reversed(order) for family in each.families}
        return [
            InterfacePlan(
                position,
                tuple(
                    TaskAddress(
                        parse_address(text, "address"),
                        side.subnet,
                        is_default=defaults[side.family] is router,
                        wire_gateway=router.wire_gateway(side),
                        extra_subnets=side.extra_subnets,
                    )
                    for side in router.sides
                    if (text := side.family.pick(each.address, each.address6))
                ),
            )
            for position, (each, router) in enumerate(zip(task.networks, routers, strict=True))
        ]

    def serve_names(self, task: Task, sockets: ResolverSockets) -> None:
        """Begin to answer a task's queries."""
        ordered = sorted(task.networks, key=lambda each: each.network_id != task.default_network)
        zones = [self.zones[each.network_id] for each in ordered]
        may_forward = any(not self.routers[each.network_id].network.internal for each in ordered)
        path = self.places.task(task.task_id)
        own = UpstreamServers(task.resolvers, partial(self.namespaces.open_socket, path)) if task.resolvers else None
        self.resolver.serve(DnsView(task.task_id, zones, may_forward, own, task.stack_id), sockets)
        self.loop.soon(lambda: self._hand_over(task.task_id))

    def _hand_over(self, task_id: str) -> None:
        sockets = self.resolver.sockets_of(task_id)
        if sockets is not None:
            self.keeper.put(f"dns-udp+{task_id}", [sockets.udp.fileno()])
            self.keeper.put(f"dns-tcp+{task_id}", [sockets.tcp.fileno()])

    def detach(self, task_id: str) -> None:
        """Drop every hold on a task's namespace; the kernel takes links down in its own time, many at once."""
        began = time.monotonic()
        task = self.tasks.get(task_id)
        if task is None:
            return
        self.store.remove(KIND_TASK, task_id)
        del self.tasks[task_id]
        failure: KernelError | None = None
        for each in task.networks:
            try:
                self.routers[each.network_id].detach(task_id)
            except KernelError as found:
                failure = found
        self.resolver.stop(task_id)
        self.keeper.drop(f"dns-udp+{task_id}")
        self.keeper.drop(f"dns-tcp+{task_id}")
        netns.release(self.places.task(task_id))
        self.forget_flows_soon()
        self.counters.detach.add(time.monotonic() - began)
        if failure is not None:
            raise failure

    # ---- connections -----------------------------------------------------------------------------------------------
    def forget_flows_soon(self) -> None:
        """Forget connections that lead nowhere.

        Many changes, one walk through the connections: it takes milliseconds, the kernel has one table for all.
        """
        if self._forgetting is None:
            self._forgetting = self.loop.after(_FORGET_AFTER_S, self._forget_stale_flows)
            self._patient_until = time.monotonic() + _FORGET_AFTER_S + _ANSWER_S

    def settle_flows(self) -> bool:
        """Forget them now, if there may be some. True: nothing is sent any more to backends that were removed.

        False: an answer of one is on its way, so that its flow is forgotten a little later.
        """
        if self._forgetting is not None:
            self._forgetting.cancel()
            self._forget_stale_flows()
        return self._forgetting is None

    def _forget_stale_flows(self) -> None:
        self._forgetting = None  # before the kernel is asked: should it refuse, the next change tries again
        spared = 0
        for router in self.routers.values():
            for side, forgotten in router.forget_stale_flows(spare_unanswered=time.monotonic() < self._patient_until):
                self.counters.flows_forgotten += forgotten.count
                self.node.forget_flows(side.family, forgotten.directions, side.uplink_address)
                spared += forgotten.spared
        if spared:
            self._forgetting = self.loop.after(_LOOK_S, self._forget_stale_flows)


def adopt_sockets(kept: dict[str, int], task_id: str) -> ResolverSockets | None:
    """The resolver sockets of a task among the fds that the keeper gave back, if both are there."""
    udp, tcp = kept.pop(f"dns-udp+{task_id}", None), kept.pop(f"dns-tcp+{task_id}", None)
    if udp is not None and tcp is not None:
        sockets = ResolverSockets(socket.socket(fileno=udp), socket.socket(fileno=tcp))
        sockets.udp.setblocking(False)  # noqa: FBT003 -- the standard library's signature
        sockets.tcp.setblocking(False)  # noqa: FBT003 -- the standard library's signature
        return sockets
    for fd in (udp, tcp):
        if fd is not None:
            os.close(fd)
    return None
