"""Creates, pools and configures the network namespaces of tasks."""

from __future__ import annotations

import contextlib
import os
import socket
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from orch_kernel import KernelError
from orch_kernel.buffers import enlarge_buffers
from orch_kernel.user_namespace import in_user_namespace
from orch_network import limits
from orch_network.addresses import IPV4, IPV6, Family, Subnet, family_of, parse_address
from orch_network.datapath.router import Router
from orch_network.datapath.rules.ruleset import Ruleset
from orch_network.datapath.rules.task import task_ruleset
from orch_network.datapath.tables import install, repair_ruleset
from orch_network.datapath.task_link import TaskLinkEnd
from orch_network.kernel import netns
from orch_network.kernel import rtnetlink as rt
from orch_network.kernel.netlink import NETLINK_ROUTE, NetlinkSocket, Request
from orch_network.kernel.nftables import Nftables

FIRST_LINK: Final = "eth0"
#: The first link index inside a task. It avoids the tunnel links that some kernels create in every namespace.
_FIRST_INDEX = 100
_LOOPBACK_INDEX = 1
_IPV6_ON_LAN = (("accept_ra", "0"), ("disable_ipv6", "0"))
#: The IPv6 sysctls for a link to a router. With addr_gen_mode 1, the kernel generates no link-local address.
_IPV6_ROUTED = (("addr_gen_mode", "1"), *_IPV6_ON_LAN)
#: Public addresses that represent the internet in route lookups. Nothing is sent to them.
_INTERNET = ("198.41.0.4", "2001:503:ba3e::2:30")
_RULE_MAIN, _FIRST_RULE, _FIRST_TABLE = 100, 101, 101


@dataclass(slots=True)
class ResolverSockets:
    """The DNS server's UDP and TCP sockets at 127.0.0.11 inside one task's network namespace.

    They are bound to arbitrary ports, to which an nftables table redirects the task's queries for port 53.
    """

    udp: socket.socket
    tcp: socket.socket
    #: The namespace's nftables generation number at which that table was last known to be right.
    verified_generation: int | None = None

    def close(self) -> None:
        """Closes both sockets, releasing their references to the namespace."""
        self.udp.close()
        self.tcp.close()

    def ports(self) -> tuple[int, int]:
        """Returns the numbers of the ports to which the DNS sockets are bound, as (UDP port, TCP port)."""
        return self.udp.getsockname()[1], self.tcp.getsockname()[1]

    def ruleset(self) -> Ruleset:
        """Returns the task's nftables table, which redirects DNS queries from port 53 to these sockets.

        In a user namespace the table uses NAT, because the kernel allows no other rewriting of packets there.
        """
        return task_ruleset(*self.ports(), translate=in_user_namespace())


def open_resolver_sockets() -> ResolverSockets:
    """Opens the DNS server's UDP and TCP sockets on free ports of 127.0.0.11 in the current network namespace.

    The loopback interface must be up.
    """
    with contextlib.ExitStack() as undo:
        udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        undo.callback(udp.close)
        enlarge_buffers(udp, limits.DNS_BUFFER_BYTES)
        udp.bind((limits.DNS_ADDRESS, 0))
        tcp = socket.socket(socket.AF_INET, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        undo.callback(tcp.close)
        tcp.bind((limits.DNS_ADDRESS, 0))
        tcp.listen(limits.DNS_MAX_TCP_PER_TASK)
        undo.pop_all()
        return ResolverSockets(udp, tcp)


@dataclass(slots=True)
class FreshNamespace:
    """A network namespace that has been prepared for a task, but is not yet assigned to one.

    It has its loopback interface, DNS sockets and DNS redirect. If ``router`` is set, the namespace is also already
    linked to that network's router.
    """

    fd: int
    link: NetlinkSocket
    sockets: ResolverSockets
    router: Router | None = None
    #: The interface index of the router's end of that link, or 0 if the namespace is not linked.
    spare: int = 0

    def close(self) -> None:
        """Discards the namespace by closing all its descriptors, including the DNS sockets."""
        if self.router is not None:
            self.router.expect_link_removal(self.spare)
        self.release()
        self.sockets.close()

    def prelink(self, router: Router, namespaces: netns.Namespaces) -> None:
        """Connects this pooled namespace to a network's router in advance, by creating its eth0 link.

        A future task on that network then does not have to wait for the link to be created.
        """
        self.spare = router.link_spare(TaskLinkEnd(FIRST_LINK, _FIRST_INDEX, self.fd))
        self.router = router
        if router.has_ipv6:
            with namespaces.inside(self.fd):
                _enable_ipv6_on(FIRST_LINK)
        next_hops = [_next_hop(_FIRST_INDEX, family) for family in router.families]
        self.link.execute([rt.set_link_up(_FIRST_INDEX, FIRST_LINK), *map(rt.replace_neighbour, next_hops)])
        router.activate_link(self.spare)

    def release(self) -> None:
        """Closes the namespace descriptor and the netlink socket, which are only needed while attaching a task.

        The DNS sockets stay open.
        """
        self.link.close()
        os.close(self.fd)


def create_namespace(namespaces: netns.Namespaces) -> FreshNamespace:
    """Creates a network namespace for a task, with loopback, DNS sockets and the DNS redirect, but no other links."""
    with contextlib.ExitStack() as undo, namespaces.inside_new() as fd:
        link = NetlinkSocket(NETLINK_ROUTE)
        undo.callback(link.close)
        link.execute([rt.set_link_up(_LOOPBACK_INDEX, "lo")])
        if netns.read_sysctl("ipv6/conf/default/disable_ipv6") == "0":
            # Links start without IPv6. The loopback interface keeps ::1.
            netns.write_sysctl("ipv6/conf/default/disable_ipv6", "1")
        # Let tasks ping without CAP_NET_RAW. This fails on a rootless node that has too few groups mapped.
        with contextlib.suppress(KernelError):
            netns.write_sysctl("ipv4/ping_group_range", "0 65535")
        sockets = open_resolver_sockets()
        undo.callback(sockets.close)
        nftables = Nftables()
        try:
            install(nftables, sockets.ruleset())
        finally:
            nftables.close()
        undo.pop_all()
        return FreshNamespace(fd, link, sockets)


class NamespacePool:
    """A pool of task network namespaces, created ahead of time while the process is idle so that tasks start faster.

    Only file descriptors refer to the namespaces, so they disappear with the process. Some are linked to the most
    recently used networks in advance, because creating a veth pair takes a third of the time of an attach.
    """

    def __init__(self, namespaces: netns.Namespaces) -> None:
        self._namespaces = namespaces
        self._plain: deque[FreshNamespace] = deque()
        #: Each network's router and prelinked namespaces, by network ID. The most recently used network is last.
        self._linked: dict[str, tuple[Router, deque[FreshNamespace]]] = {}

    def mark_used(self, router: Router) -> None:
        """Marks a network as recently used, so that the pool keeps namespaces that are already linked to its router.

        If too many networks are marked, the namespaces of the least recently used network are discarded.
        """
        if not router.supports_prelinking:
            return
        network_id = router.network.id
        self._linked[network_id] = self._linked.pop(network_id, (router, deque()))
        if len(self._linked) > limits.POOL_NETWORKS:
            least_recent = next(iter(self._linked))
            self.discard(least_recent)

    def discard(self, network_id: str) -> None:
        """Closes the pooled namespaces that are linked to a network, and stops preparing more for that network."""
        if network_id in self._linked:
            _, linked = self._linked.pop(network_id)
            _close_all(linked)

    def take(self, network_id: str = "") -> FreshNamespace:
        """Takes a namespace out of the pool for a new task, preferring one that is already linked to the network.

        If the pool is empty, a new namespace is created.
        """
        _, linked = self._linked.get(network_id, (None, None))
        if linked:
            return linked.popleft()
        return self._plain.popleft() if self._plain else create_namespace(self._namespaces)

    def refill_one(self) -> bool:
        """Creates one namespace and adds it to the pool. Returns False if the pool was already full."""
        if len(self._plain) < limits.POOL_SIZE:
            self._plain.append(create_namespace(self._namespaces))
            return True
        for router, linked in self._linked.values():
            if len(linked) < limits.POOL_SIZE:
                fresh = create_namespace(self._namespaces)
                try:
                    fresh.prelink(router, self._namespaces)
                except KernelError:
                    fresh.close()
                    raise
                linked.append(fresh)
                return True
        return False

    def close(self) -> None:
        """Closes all namespaces in the pool."""
        for network_id in list(self._linked):
            self.discard(network_id)
        _close_all(self._plain)


def _close_all(ready: deque[FreshNamespace]) -> None:
    while ready:
        ready.popleft().close()


@dataclass(frozen=True, slots=True)
class InterfaceAddress:
    """One IP address of a task's interface, with the subnet and gateway that determine its routes.

    ``is_default`` is set if the interface has the task's default route for this address family. ``lan_gateway`` is None
    on a routed network. On a direct (macvlan or ipvlan) network it is the LAN's gateway, or b"" if there is none.
    """

    address: bytes
    subnet: Subnet
    is_default: bool
    lan_gateway: bytes | None = None
    #: Additional subnets of the same network.
    extra_subnets: tuple[Subnet, ...] = ()

    @property
    def family(self) -> Family:
        """The address family."""
        return family_of(self.address)

    @property
    def gateway(self) -> bytes:
        """The address of the interface's next hop, or b"" if there is none.

        On a direct network, this is the LAN's gateway. On a routed network, it is a fixed link-local address that
        exists only as a static neighbour entry.
        """
        if self.lan_gateway is not None:
            return self.lan_gateway
        return _gateway(self.family)

    @property
    def prefix_length(self) -> int:
        """The prefix length with which the address is assigned to the interface.

        It is /32 or /128 on a routed network, and that of the subnet on a direct (macvlan or ipvlan) network.
        """
        return self.family.bits if self.lan_gateway is None else self.subnet.prefix_length


@dataclass(frozen=True, slots=True)
class InterfacePlan:
    """The desired configuration of one interface of a task, with an address for each family of its network.

    ``position`` is the network's position among the task's networks, starting at 0.
    """

    position: int
    assignments: tuple[InterfaceAddress, ...]

    @property
    def name(self) -> str:
        """The interface name: eth0, eth1 and so on."""
        return f"eth{self.position}"

    @property
    def index(self) -> int:
        """The interface index of this link inside the task's namespace."""
        return _FIRST_INDEX + self.position

    @property
    def addresses(self) -> tuple[bytes, ...]:
        """The interface's IP addresses as packed bytes. On a macvlan network, the first address determines the MAC."""
        return tuple(assignment.address for assignment in self.assignments)

    @property
    def next_hops(self) -> list[rt.Neighbour]:
        """The static neighbour entries for the interface's gateway, one per family. A direct network needs none."""
        return [
            _next_hop(self.index, assignment.family)
            for assignment in self.assignments
            if assignment.lan_gateway is None
        ]


def _gateway(family: Family) -> bytes:
    """Returns the link-local address that every task uses as its next hop to a router."""
    return limits.GATEWAY_ADDRESS if family is IPV4 else limits.GATEWAY_ADDRESS6


def _next_hop(index: int, family: Family) -> rt.Neighbour:
    return rt.Neighbour(index, _gateway(family), limits.GATEWAY_MAC)


def enable_ipv6(plan: Sequence[InterfacePlan]) -> None:
    """Enables IPv6, without autoconfiguration, on the task's interfaces that have an IPv6 address in ``plan``.

    The caller must be inside the task's namespace. Links on a direct network also get a link-local address for
    neighbour discovery.
    """
    for interface in plan:
        for assignment in interface.assignments:
            if assignment.family is IPV6:
                _enable_ipv6_on(interface.name, _IPV6_ROUTED if assignment.lan_gateway is None else _IPV6_ON_LAN)


def _enable_ipv6_on(link_name: str, settings: Sequence[tuple[str, str]] = _IPV6_ROUTED) -> None:
    for setting, value in settings:
        name = f"ipv6/conf/{link_name}/{setting}"
        if netns.read_sysctl(name) != value:
            netns.write_sysctl(name, value)


def configure_requests(plan: Sequence[InterfacePlan], *, prelinked: bool = False) -> list[Request]:
    """Returns the netlink requests that configure a task's addresses, next hops and routes once its links exist.

    If ``prelinked`` is set, the first link is already up and has its next hop.

    With several networks, a reply must leave through the interface that owns its source address. Each additional
    interface therefore gets a routing rule, which applies after the main table's specific routes.
    """
    requests: list[Request] = []
    for interface in plan:
        is_up = prelinked and interface.position == 0
        if not is_up:
            requests.append(rt.set_link_up(interface.index, interface.name))
            requests += [rt.replace_neighbour(next_hop) for next_hop in interface.next_hops]
        requests += [
            rt.add_address(interface.index, assignment.address, assignment.prefix_length)
            for assignment in interface.assignments
        ]
    requests += [rt.replace_route(route) for route in desired_routes(plan)]
    return requests + [rt.add_rule(family, rule) for family in families(plan) for rule in _desired_rules(plan, family)]


def rule_removal_requests(plan: Sequence[InterfacePlan]) -> list[Request]:
    """Returns the netlink requests that delete the policy routing rules of a task with these interfaces."""
    return [rt.delete_rule(family, rule.priority) for family in families(plan) for rule in _desired_rules(plan, family)]


def families(plan: Sequence[InterfacePlan]) -> list[Family]:
    """Returns the address families that a task uses."""
    used = {assignment.family for interface in plan for assignment in interface.assignments}
    return [family for family in (IPV4, IPV6) if family in used]


def _assignments(plan: Sequence[InterfacePlan], family: Family) -> list[tuple[InterfacePlan, InterfaceAddress]]:
    return [(interface, each) for interface in plan for each in interface.assignments if each.family is family]


def _desired_rules(plan: Sequence[InterfacePlan], family: Family) -> list[rt.RoutingRule]:
    if len(plan) < 2:
        return []
    rules = [rt.RoutingRule(_RULE_MAIN, rt.RT_TABLE_MAIN, only_specific=True)]
    for interface, assignment in _assignments(plan, family):
        if not assignment.is_default:
            position = interface.position
            rules.append(rt.RoutingRule(_FIRST_RULE + position, _FIRST_TABLE + position, assignment.address))
    return rules


def desired_routes(plan: Sequence[InterfacePlan]) -> list[rt.Route]:
    """Returns the routes that a task's namespace should have."""
    routes = []
    for interface in plan:
        for assignment in interface.assignments:
            table = rt.RT_TABLE_MAIN if assignment.is_default else _FIRST_TABLE + interface.position
            any_address = assignment.family.any_address
            if assignment.gateway:
                routes.append(rt.Route(any_address, 0, interface.index, assignment.gateway, assignment.address, table))
            # With one network, the default route covers its subnets. On a LAN, the kernel adds the subnet's route.
            if len(plan) > 1 and assignment.lan_gateway is None:
                routes += [
                    rt.Route(
                        subnet.network, subnet.prefix_length, interface.index, assignment.gateway, assignment.address
                    )
                    for subnet in (assignment.subnet, *assignment.extra_subnets)
                ]
    return routes


def update_routes(namespaces: netns.Namespaces, path: str, plan: Sequence[InterfacePlan]) -> None:
    """Adds or replaces the routes in a running task's namespace, for example after its network gained a subnet.

    Errors are ignored, because the next reconciliation repairs a damaged namespace.
    """
    with contextlib.suppress(KernelError, OSError), namespaces.open_rtnetlink(path) as link:
        link.execute([rt.replace_route(route) for route in desired_routes(plan)])


def uses_tunnel(namespaces: netns.Namespaces, path: str, link_count: int, servers: Sequence[str]) -> bool:
    """Returns whether a task sends its internet or DNS traffic through a tunnel of its own, such as a VPN.

    That is the case if the task's route to the internet, or to one of ``servers``, uses a link that orch did not
    create. The result is also True if the task's namespace cannot be inspected.

    Args:
        namespaces: Used to enter the task's namespace.
        path: The mount point of the task's namespace.
        link_count: How many links orch has given the task.
        servers: The IPv4 or IPv6 addresses of name servers, with or without a zone ID.
    """
    no_route = 0
    own = (no_route, _LOOPBACK_INDEX, *range(_FIRST_INDEX, _FIRST_INDEX + link_count))
    addresses = (parse_address(text.partition("%")[0], "address") for text in (*_INTERNET, *servers))
    try:
        with namespaces.open_rtnetlink(path) as link:
            return any(rt.outgoing_link(link, address) not in own for address in addresses)
    except KernelError:
        return True  # assume a tunnel if in doubt, so that no DNS query bypasses it


def missing_configuration(link: NetlinkSocket, plan: Sequence[InterfacePlan]) -> list[str]:
    """Returns a description of each address, route, next hop and routing rule that a task's namespace lacks."""
    return [text for family in families(plan) for text in _missing_in_family(link, plan, family)]


def _missing_in_family(link: NetlinkSocket, plan: Sequence[InterfacePlan], family: Family) -> list[str]:
    addresses = {rt.read_address(body) for body in link.dump(rt.list_addresses(family))}
    routes = {rt.read_route(body) for body in link.dump(rt.list_routes(family))}
    neighbours = {rt.read_neighbour(body) for body in link.dump(rt.list_neighbours(family))}
    problems = [
        f"{interface.name} lacked its {family.name} address"
        for interface, assignment in _assignments(plan, family)
        if (interface.index, assignment.address, assignment.prefix_length) not in addresses
    ]
    problems += [
        f"route {route.describe()} was missing"
        for route in desired_routes(plan)
        if family_of(route.destination) is family and route not in routes
    ]
    problems += [
        f"{interface.name} lacked its next hop"
        for interface in plan
        for next_hop in interface.next_hops
        if family_of(next_hop.address) is family and next_hop not in neighbours
    ]
    desired = {rule.priority for rule in _desired_rules(plan, family)}
    if desired:
        desired -= {rt.read_rule_priority(body) for body in link.dump(rt.list_rules(family))}
        problems += [f"routing rule {priority} was missing" for priority in sorted(desired)]
    return problems


def links_down_or_missing(links: Mapping[str, rt.Link], plan: Sequence[InterfacePlan]) -> list[InterfacePlan]:
    """Returns the interfaces in a task's ``plan`` that are missing from its actual ``links``, or are down."""
    up = {interface.index for interface in links.values() if interface.is_up}
    return [interface for interface in plan if interface.index not in up]


class TaskNamespaceHandle:
    """An rtnetlink socket and an nftables socket in a task's network namespace, opened to repair or change it.

    `close` also closes the namespace descriptor ``fd``.
    """

    def __init__(self, namespaces: netns.Namespaces, fd: int) -> None:
        self.fd = fd
        with namespaces.inside(fd):
            self.link = NetlinkSocket(NETLINK_ROUTE)
            try:
                self.nftables = Nftables()
            except KernelError:
                self.link.close()
                raise

    def close(self) -> None:
        """Closes the sockets and the namespace descriptor."""
        self.link.close()
        self.nftables.close()
        os.close(self.fd)

    def repair_resolver(self, sockets: ResolverSockets) -> list[str]:
        """Restores the nftables rules that redirect the task's DNS queries to ``sockets``. Returns the repairs."""
        generation = self.nftables.read_generation()
        if generation == sockets.verified_generation:
            return []
        repairs = repair_ruleset(self.nftables, sockets.ruleset())
        sockets.verified_generation = generation  # A repair has changed the number, so the next pass compares again.
        return repairs
