"""The static nftables rules of node, router and task namespaces. Everything that changes is in sets and maps.

The node and each router have one table per address family in use, with the same rules::

    node    published, published_at              -> the router of the port's network
            published_ports                      the ports of both maps, from which tasks may not send
            publishers (router . protocol . port)  the exceptions: UDP from each port's own network, if not confined
            host_ports                           the host's servers, from whose ports tasks may not send either
            route_users                          who may connect to the routers' addresses for routes
            bridges    (link . link)             bridges in use, each paired with itself
            peers                                the other nodes, which may send VXLAN
            overlays   (port . VNI)              the unencrypted overlays, with their ports in overlay_ports
            data_path_ports                      the ports of VXLAN and WireGuard, from which no task may send
    router  backends   (VIP . slot)              -> task address
            published  (protocol . port . slot)  -> task address . port
            routes     (protocol . port)         -> task address . port
            hairpin    (address . address)       tasks that may be their own backend
    task    127.0.0.11:53                        -> the DNS server's sockets
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from orch_kernel.user_namespace import in_user_namespace
from orch_network import limits
from orch_network.addresses import IPV4, IPV6, Family, Subnet, family_of, mac_prefix, parse_address, short_digest
from orch_network.kernel import nftexpr as x
from orch_network.kernel.nftables import (
    HOOK_FORWARD,
    HOOK_INPUT,
    HOOK_OUTPUT,
    HOOK_POSTROUTING,
    HOOK_PREROUTING,
    PRIORITY_DSTNAT,
    PRIORITY_FILTER,
    PRIORITY_MANGLE,
    PRIORITY_RAW,
    PRIORITY_SRCNAT,
    TYPE_CLASSID,
    TYPE_IFNAME,
    TYPE_INET_PROTO,
    TYPE_INET_SERVICE,
    TYPE_IPV4_ADDR,
    TYPE_IPV6_ADDR,
    TYPE_MARK,
    TYPE_UID,
    Chain,
    ElementSet,
    NftRule,
)

R = x.REG
R0, R1, R2 = R[:3]

#: Marks replies to external clients inside a router. A routing rule sends them to the uplink.
REPLY_MARK = 1

#: Marks replies to flows that target the subnet, whose client may be another node. Used only inside routers.
MESH_REPLY_MARK = 2

#: The priority of VXLAN that does not come from a node. Unlike a mark, it stays on a packet that enters a router.
_FROM_STRANGER = b"orch"

#: Hop-by-hop options, routing, fragment, authentication and destination options (RFC 8200, section 4).
_IPV6_EXTENSION_HEADERS = (0, 43, 44, 51, 60)

_RESOLVER, _DNS_PORT = parse_address(limits.DNS_ADDRESS, "resolver"), (53).to_bytes(2, "big")
_METADATA = [parse_address(text, "metadata") for text in limits.METADATA_ADDRESSES]

#: The node's maps from a port, or an address and port, to the router of the port's network.
NODE_PUBLISHED, NODE_PUBLISHED_AT = "published", "published_at"
#: The node's set of the ports in either map.
NODE_PUBLISHED_PORTS = "published_ports"
#: The node's set of those ports with their routers.
NODE_PUBLISHERS = "publishers"
#: The node's set of the ports on which programs of the host listen, or that several networks publish.
NODE_HOST_PORTS = "host_ports"
#: The node's set with HAProxy's user.
NODE_ROUTE_USERS = "route_users"
#: The node's sets that filter VXLAN.
NODE_PEERS, NODE_OVERLAYS, NODE_OVERLAY_PORTS = "peers", "overlays", "overlay_ports"
#: The node's set of the ports on which it receives the traffic of other nodes' tasks.
NODE_DATA_PATH_PORTS = "data_path_ports"
_NODE_BRIDGES = ElementSet("bridges", (TYPE_IFNAME, TYPE_IFNAME), timeout_ms=60_000)
#: The names of a router's three maps and its hairpin set.
ROUTER_BACKENDS, ROUTER_PUBLISHED, ROUTER_ROUTES, ROUTER_HAIRPIN = "backends", "published", "routes", "hairpin"

#: The number of host bits in an uplink's subnet, and the hosts: the node, the router, and the router's second address.
#: Routes use that one, so their ports cannot clash with published ones. The router's two differ only in the last bit.
UPLINK_HOST_BITS = 3
NODE_HOST, ROUTER_HOST, ROUTE_HOST = 1, 2, 3
#: The router's third address. It tells the node that a packet is from a confined task, whose link is in this group.
CONFINED_HOST, CONFINED_GROUP = 4, 1
#: The router's fourth address, from which other tasks connect. No port leads to it, so no client matches their flows.
OUTBOUND_HOST = 5
#: The source ports of confined tasks begin with Linux's ephemeral ports. The spare ones usually lie above those.
CONFINED_PORTS, _SPARE_PORTS = range(32768, 65536), range(61000, 65536)


def _address_type(family: Family) -> int:
    return TYPE_IPV4_ADDR if family is IPV4 else TYPE_IPV6_ADDR


def _node_sets(family: Family) -> tuple[ElementSet, ...]:
    address = _address_type(family)
    return (
        ElementSet(NODE_PUBLISHED, (TYPE_INET_PROTO, TYPE_INET_SERVICE), (address,)),
        ElementSet(NODE_PUBLISHED_AT, (address, TYPE_INET_PROTO, TYPE_INET_SERVICE), (address,)),
        ElementSet(NODE_PUBLISHED_PORTS, (TYPE_INET_PROTO, TYPE_INET_SERVICE)),
        ElementSet(NODE_PUBLISHERS, (address, TYPE_INET_PROTO, TYPE_INET_SERVICE)),
        ElementSet(NODE_HOST_PORTS, (TYPE_INET_PROTO, TYPE_INET_SERVICE)),
        ElementSet(NODE_ROUTE_USERS, (TYPE_UID,)),
        ElementSet(NODE_PEERS, (address,)),
        ElementSet(NODE_OVERLAYS, (TYPE_INET_SERVICE, TYPE_CLASSID)),
        ElementSet(NODE_OVERLAY_PORTS, (TYPE_INET_PROTO, TYPE_INET_SERVICE)),
        ElementSet(NODE_DATA_PATH_PORTS, (TYPE_INET_PROTO, TYPE_INET_SERVICE)),
        _NODE_BRIDGES,
    )


def _router_sets(family: Family) -> tuple[ElementSet, ...]:
    address = _address_type(family)
    return (
        ElementSet(ROUTER_BACKENDS, (address, TYPE_MARK), (address,)),
        ElementSet(ROUTER_PUBLISHED, (TYPE_INET_PROTO, TYPE_INET_SERVICE, TYPE_MARK), (address, TYPE_INET_SERVICE)),
        ElementSet(ROUTER_ROUTES, (TYPE_INET_PROTO, TYPE_INET_SERVICE), (address, TYPE_INET_SERVICE)),
        ElementSet(ROUTER_HAIRPIN, (address, address)),
    )


@dataclass(frozen=True, slots=True)
class Ruleset:
    """The desired chains, rules and sets of table ``orch``. A chain whose rules are None belongs to the operator."""

    chains: tuple[tuple[Chain, tuple[NftRule, ...] | None], ...]
    sets: tuple[ElementSet, ...] = ()


def _rule(*expressions: bytes) -> NftRule:
    encoded = b"".join(expressions)
    return NftRule(encoded, b"orch:" + short_digest(encoded, 8).encode())


def _nat(name: str, hook: int, priority: int) -> Chain:
    return Chain(name, "nat", hook, priority)


def _filter(name: str, hook: int) -> Chain:
    return Chain(name, "filter", hook, PRIORITY_FILTER)


def _sibling(uplink_address: bytes, host: int) -> bytes:
    """Returns another address of a router's uplink."""
    return uplink_address[:-1] + bytes((uplink_address[-1] - ROUTER_HOST + host,))


def _send_from(uplink_address: bytes, host: int) -> bytes:
    return x.immediate(R2, _sibling(uplink_address, host)) + x.source_nat(family_of(uplink_address), R2)


def _only_own_links() -> tuple[NftRule, ...]:
    """Returns the end of the forward chain for a host that is not a router."""
    uplink, playground = limits.UPLINK_PREFIX.encode(), limits.PLAYGROUND_PREFIX.encode()
    return (
        _rule(x.input_link_name(R0), x.equals(R0, uplink), x.accept()),
        _rule(x.output_link_name(R0), x.equals(R0, uplink), x.accept()),
        _rule(x.input_link_name(R0), x.equals(R0, playground), x.accept()),
        _rule(x.output_link_name(R0), x.equals(R0, playground), x.is_reply(R0), x.accept()),
        # With br_netfilter, frames that stay on one bridge pass this chain too, although nothing routes them.
        # nftables cannot compare two links, except through a set.
        _rule(
            x.comes_from_bridge(R0), x.input_link_name(R0), x.input_link_name(R[4]), x.remember(_NODE_BRIDGES.name, R0)
        ),
        _rule(x.input_link_name(R0), x.output_link_name(R[4]), x.member(_NODE_BRIDGES.name, R0), x.accept()),
        _rule(x.drop()),
    )


def _to_overlay_port() -> bytes:
    return x.layer4_protocol(R0) + x.destination_port(R1) + x.member(NODE_OVERLAY_PORTS, R0)


def _vxlan_from_stranger(family: Family) -> tuple[bytes, ...]:
    return _to_overlay_port(), x.source_address(family, R0), x.not_member(NODE_PEERS, R0)


def _only_vxlan_of_nodes(family: Family) -> tuple[NftRule, ...]:
    """Returns the input rules for the overlays' port. Another program may use it too, with other VNIs."""
    from_stranger = _vxlan_from_stranger(family)
    return (
        # The VNI passes through the priority to get a type. Without one, nft could not load a saved ruleset.
        _rule(*from_stranger, x.vxlan_vni(R0), x.set_priority(R0)),
        _rule(*from_stranger, x.destination_port(R0), x.priority(R1), x.member(NODE_OVERLAYS, R0), x.drop()),
        # On a virtual link, one buffer can hold several datagrams, and a rule sees only the first VNI.
        # The routers drop what gets through in that way.
        _rule(*from_stranger, x.immediate(R0, _FROM_STRANGER), x.set_priority(R0)),
    )


def _uplink_pool(family: Family) -> tuple[bytes, int]:
    if family is IPV6:
        return limits.UPLINK_POOL6, limits.UPLINK_PREFIX_LENGTH6
    return limits.UPLINK_POOL, limits.UPLINK_PREFIX_LENGTH


def _is_uplink_host(family: Family, host: int) -> bytes:
    """Matches if the first register holds this host of any uplink."""
    pool, length = _uplink_pool(family)
    mask = (1 << family.bits) - (1 << family.bits - length) + (1 << UPLINK_HOST_BITS) - 1
    return x.masked(R0, mask.to_bytes(family.size_bytes, "big")) + x.equals(R0, pool[:-1] + bytes((host,)))


def _from_port_in(set_name: str) -> bytes:
    return x.layer4_protocol(R0) + x.source_port(R1) + x.member(set_name, R0)


def _from_confined(family: Family) -> bytes:
    return x.original_source(family, R0) + _is_uplink_host(family, CONFINED_HOST)


def _is_not_publisher(family: Family) -> bytes:
    after = R[family.words :]
    sender = x.original_source(family, R0) + x.layer4_protocol(after[0]) + x.source_port(after[1])
    return sender + x.not_member(NODE_PUBLISHERS, R0)


def _from_ports_of_others(family: Family) -> tuple[bytes, bytes]:
    """Returns the matches for a task that sends from the port of a published service, or of a server of the host."""
    return _from_port_in(NODE_PUBLISHED_PORTS) + _is_not_publisher(family), _from_port_in(NODE_HOST_PORTS)


def spare_ports(published: Iterable[bytes]) -> range:
    """Returns the replacements for forbidden source ports: the highest block with the fewest of these port keys."""
    size, end = len(_SPARE_PORTS), _SPARE_PORTS.stop
    taken = Counter((end - 1 - int.from_bytes(key[-4:-2], "big")) // size for key in published)
    end -= size * min(range(len(CONFINED_PORTS) // size), key=lambda block: taken[block])
    return range(end - size, end)


def _masquerade_source_ports(family: Family, spare: range) -> list[NftRule]:
    """Returns the rules that give a task another source port if it may not use its own."""
    rules = []
    for protocol in PROTOCOL_NUMBERS.values():
        match = (
            *(x.input_link_name(R0), x.equals(R0, limits.UPLINK_PREFIX.encode())),
            *(x.layer4_protocol(R0), x.equals(R0, bytes((protocol,)))),
        )
        rules += [_rule(*match, port, x.masquerade_to(spare, random=True)) for port in _from_ports_of_others(family)]
        rules.append(_rule(*match, _from_confined(family), x.masquerade_to(CONFINED_PORTS)))
        if protocol == x.PROTOCOL_UDP:
            # Publishing a port takes over its UDP flows, so they avoid the ports that any team may publish.
            from_1024_up = x.source_port(R0) + x.masked(R0, b"\xfc\0") + x.differs(R0, bytes(2))
            rules.append(_rule(*match, from_1024_up, _is_not_publisher(family), x.masquerade_to(CONFINED_PORTS)))
    return rules


def node_ruleset(family: Family, *, only_own_links: bool, spare: range = _SPARE_PORTS) -> Ruleset:
    """Returns the node's table: published ports, masquerading, network isolation and the operator's chain.

    With ``only_own_links``, it drops what the host would forward between links that are not orch's.
    """
    after = R[family.words :]
    from_routers = (x.input_link_name(R0), x.equals(R0, limits.UPLINK_PREFIX.encode()))
    to_routers = (x.output_link_name(R0), x.equals(R0, limits.UPLINK_PREFIX.encode()))
    not_from_routers = (x.input_link_name(R0), x.differs(R0, limits.UPLINK_PREFIX.encode()))
    not_to_routers = (x.output_link_name(R0), x.differs(R0, limits.UPLINK_PREFIX.encode()))
    from_uplink_pool = (x.source_address(family, R0), x.in_subnet(R0, *_uplink_pool(family)))
    to_route_address = (*to_routers, x.destination_address(family, R0), _is_uplink_host(family, ROUTE_HOST))
    only_haproxy = (
        _rule(*to_route_address, x.socket_user(R0), x.member(NODE_ROUTE_USERS, R0), x.accept()),
        _rule(*to_route_address, x.is_new_connection(R0), x.reject_prohibited(family)),
    )
    loopback_pool = (b"\x7f\0\0\0", 8) if family is IPV4 else (bytes(15) + b"\1", 128)
    publish = (
        _rule(
            x.local_destination(R0),
            x.destination_address(family, R0),
            x.layer4_protocol(after[0]),
            x.destination_port(after[1]),
            x.lookup(NODE_PUBLISHED_AT, R0, R0),
            x.destination_nat(family, R0),
        ),
        _rule(
            x.local_destination(R0),
            x.layer4_protocol(R0),
            x.destination_port(R1),
            x.lookup(NODE_PUBLISHED, R0, R0),
            x.destination_nat(family, R0),
        ),
    )
    # route_localnet on uplinks must not expose the node's loopback services to tasks. IPv6 needs no rule, because the
    # kernel never accepts packets for ::1 from a link.
    keep_loopback_closed = _rule(
        *from_routers,
        x.destination_address(family, R0),
        x.in_subnet(R0, *loopback_pool),
        x.is_new_connection(R0),
        x.drop(),
    )
    # Such a packet would join a connection of the router. Another link may have addresses in the pool too.
    poses_as_router = _rule(*from_uplink_pool, *not_from_routers, x.fails_reverse_path(R0), x.drop())
    incoming = _only_vxlan_of_nodes(family)
    if family is IPV4:
        incoming += (keep_loopback_closed,)
    else:
        # A node sends no extension headers, but its tasks can (`_drop_crafted_packets`). Fragments are whole by now.
        has_extension = (x.next_header(R0), x.differs(R0, bytes((x.PROTOCOL_UDP,))))
        incoming += (_rule(*has_extension, _to_overlay_port(), x.immediate(R0, _FROM_STRANGER), x.set_priority(R0)),)
    forward: tuple[NftRule, ...] = (
        # Once it is masqueraded, by orch or by another program, the other node would take it for this node's.
        _rule(*_vxlan_from_stranger(family), x.destination_address(family, R0), x.member(NODE_PEERS, R0), x.drop()),
        # Nodes have other addresses too, and a router may still guard the previous port.
        _rule(*from_routers, *_vxlan_from_stranger(family), x.drop()),
        _rule(*to_route_address, x.drop()),
        # Published ports are the only way into a network, from outside or from another network.
        # This also stops a flow that began while a firewall reload had deleted the table.
        _rule(*to_routers, x.is_original(R0), x.is_untranslated(R0), x.drop()),
        _rule(*to_routers, x.has_no_connection(R0), x.drop()),
        # A task that has sent from the number of a port of the node would get a client's connection as the reply.
        _rule(*to_routers, x.is_reply(R0), x.is_tcp_syn(R0), x.reject_with_reset()),
        # The translation hides a loopback destination from the kernel's check. The node's own packets do not pass here.
        _rule(*to_routers, x.original_destination(family, R0), x.in_subnet(R0, *loopback_pool), x.drop()),
        # A stranger with such a source would pass for the node or one of its tasks.
        _rule(*to_routers, *not_from_routers, *from_uplink_pool, x.drop()),
        # For IPv4, the kernel refuses the node's other addresses as a source.
        *([_rule(*to_routers, x.local_source(R0), x.drop())] if family is IPV6 else []),
        _rule(x.jump(limits.USER_CHAIN)),
    )
    if only_own_links:
        forward += _only_own_links()
    # The packets of another node or of a client to such a port would count as replies, and go to the task.
    # Masquerading may pick the port by itself, so these rules come after it. The kernel stores no flow whose first
    # packet is dropped.
    keep_ports = (
        _rule(*from_routers, _from_port_in(NODE_DATA_PATH_PORTS), x.drop()),
        *(_rule(*from_routers, x.is_new_connection(R0), port, x.drop()) for port in _from_ports_of_others(family)),
        # A flow may be older than the server. A waiting client would take its repeated SYN for a simultaneous open.
        *(_rule(*from_routers, x.is_tcp_syn(R0), port, x.drop()) for port in _from_ports_of_others(family)),
    )
    return Ruleset(
        chains=(
            (Chain(limits.USER_CHAIN), None),
            (Chain("sources", "filter", HOOK_PREROUTING, PRIORITY_RAW), (poses_as_router,)),
            (_nat("prerouting", HOOK_PREROUTING, PRIORITY_DSTNAT), publish),
            (_nat("output", HOOK_OUTPUT, PRIORITY_DSTNAT), publish),
            (_filter("routes", HOOK_OUTPUT), only_haproxy),
            (_filter("input", HOOK_INPUT), incoming),
            (_filter("forward", HOOK_FORWARD), forward),
            (
                _nat("postrouting", HOOK_POSTROUTING, PRIORITY_SRCNAT),
                (
                    *_masquerade_source_ports(family, spare),
                    # Connections from the node to 127.0.0.1:PORT. A router cannot reply to a loopback address.
                    _rule(*to_routers, x.source_address(family, R0), x.in_subnet(R0, *loopback_pool), x.masquerade()),
                    # Connections from a task to a published port. Its router would see its own address as the source.
                    _rule(*to_routers, *from_uplink_pool, x.masquerade()),
                    _rule(*from_routers, *not_to_routers, *from_uplink_pool, x.masquerade()),
                ),
            ),
            (Chain("masqueraded", "filter", HOOK_POSTROUTING, PRIORITY_SRCNAT + 1), keep_ports),
        ),
        sets=_node_sets(family),
    )


def _drop_crafted_packets(family: Family, to_uplink: Sequence[bytes], vxlan_port: int) -> list[NftRule]:
    """Returns the rules against packets with which raw sockets would get around the other rules."""
    matches = [
        # These skip NAT and all rules about new connections.
        x.has_no_connection(R0),
        # A sender can have the network card write a checksum over any two bytes, such as the port, after the last rule.
        # It can disguise the protocol, the port or the content, but only one of them.
        x.is_vxlan_for(R0, mac_prefix(family)),
    ]
    if family is IPV6:
        # Rules and connection tracking may disagree on the ports behind these. Fragments are reassembled by now.
        matches += [x.has_next_header(R0, number) for number in _IPV6_EXTENSION_HEADERS]
        # That checksum can also turn the protocol into an extension header. Nodes take VXLAN behind none but this one.
        matches.append(x.resembles_fragment_for(R0, vxlan_port))
    return [_rule(*to_uplink, match, x.drop()) for match in matches]


def router_ruleset(
    subnets: Sequence[Subnet],
    gateway: bytes,
    uplink_address: bytes,
    *,
    internal: bool,
    isolated: bool = False,
    underlay: bytes = b"",
    cloud_metadata: bool = False,
    vxlan_port: int = limits.VXLAN_PORT,
) -> Ruleset:
    """Returns a router's table: load balancing, hairpin NAT and egress filtering.

    If ``underlay`` (this node's alias) is given, the table includes the routing mesh rules.
    """
    family = family_of(gateway)
    after = R[family.words :]
    from_uplink = (x.input_link_name(R0), x.equals(R0, limits.ROUTER_UPLINK.encode() + b"\0"))
    to_uplink = (x.output_link_name(R0), x.equals(R0, limits.ROUTER_UPLINK.encode() + b"\0"))
    from_tasks = (x.input_link_name(R0), x.equals(R0, limits.TASK_LINK_PREFIX.encode()))
    in_subnets = [x.in_subnet(R0, subnet.network, subnet.prefix_length) for subnet in subnets]
    came_by_uplink = (x.original_destination(family, R0), x.in_subnet(R0, uplink_address, family.bits - 1))
    pose_as_gateway = (x.immediate(R2, gateway), x.source_nat(family, R2))
    # Mesh connections use the node's alias as their source, so that the remote router knows where to reply.
    mesh_replies: tuple[NftRule, ...] = ()
    mesh_sources: tuple[NftRule, ...] = ()
    if underlay:
        mesh_replies = tuple(
            _rule(
                x.original_destination(family, R0),
                in_subnet,
                x.is_reply(R0),
                x.immediate(R0, MESH_REPLY_MARK.to_bytes(4, sys.byteorder)),
                x.set_mark(R0),
            )
            for in_subnet in in_subnets
        )
        mesh_sources = (
            _rule(
                x.output_link_name(R0),
                x.equals(R0, limits.OVERLAY_LINK.encode() + b"\0"),
                *came_by_uplink,
                x.immediate(R2, underlay),
                # With a port of its choice, a client would get what the task sends to that port of this node.
                x.source_nat_to(family, R2, CONFINED_PORTS),
            ),
        )
    # For IPv4, the kernel's rp_filter prevents spoofing.
    anti_spoofing: tuple[NftRule, ...] = ()
    if family is IPV6:
        anti_spoofing = (_rule(*from_tasks, x.fails_reverse_path(R0), x.drop()),)
    refuse = (x.is_new_connection(R0), x.reject_prohibited(family))
    egress = [_rule(*to_uplink, *refuse)] if internal else []
    if isolated:
        # Only replies to the routing mesh may enter the overlay.
        to_overlay = (x.output_link_name(R0), x.equals(R0, limits.OVERLAY_LINK.encode() + b"\0"))
        to_tasks = (x.output_link_name(R0), x.equals(R0, limits.TASK_LINK_PREFIX.encode()))
        egress += [
            _rule(*from_tasks, *to_tasks, x.reject_prohibited(family)),
            _rule(*from_tasks, *to_overlay, *refuse),
            _rule(*from_tasks, x.has_no_connection(R0), x.drop()),
        ]
    egress += [
        _rule(x.destination_address(family, R0), x.equals(R0, address), *refuse)
        for address in _METADATA
        if family_of(address) is family and not cloud_metadata
    ]
    # A node would decapsulate such a packet into whichever network its header specifies. Replies are dropped too,
    # because a task acting as the client could choose this as its source port.
    is_udp = (x.layer4_protocol(R0), x.equals(R0, bytes((x.PROTOCOL_UDP,))))
    to_overlay_port = (x.destination_port(R0), x.equals(R0, vxlan_port.to_bytes(2, "big")))
    egress.append(_rule(*is_udp, *to_uplink, *to_overlay_port, x.drop()))
    # A UDP server may send first from its published port, unless the network's ports have different owners.
    outbound = [_rule(*to_uplink, x.comes_from_group(R0, CONFINED_GROUP), _send_from(uplink_address, CONFINED_HOST))]
    for in_subnet in in_subnets:
        leaves = (*to_uplink, x.source_address(family, R0), in_subnet)
        outbound += [
            _rule(*leaves, *is_udp, _send_from(uplink_address, CONFINED_HOST if isolated else ROUTER_HOST)),
            _rule(*leaves, _send_from(uplink_address, OUTBOUND_HOST)),
        ]
    return Ruleset(
        chains=(
            (
                Chain("answers", "filter", HOOK_PREROUTING, PRIORITY_MANGLE),
                (
                    *anti_spoofing,
                    _rule(x.priority(R0), x.equals(R0, _FROM_STRANGER), x.drop()),
                    # An external client's address may be inside the subnet, but replies must still use the uplink.
                    _rule(
                        *came_by_uplink,
                        x.is_reply(R0),
                        x.immediate(R0, REPLY_MARK.to_bytes(4, sys.byteorder)),
                        x.set_mark(R0),
                    ),
                    *mesh_replies,
                ),
            ),
            (
                _nat("prerouting", HOOK_PREROUTING, PRIORITY_DSTNAT),
                (
                    _rule(
                        *from_uplink,
                        x.destination_address(family, R0),
                        x.equals(R0, uplink_address),
                        x.layer4_protocol(R0),
                        x.destination_port(R1),
                        x.random_slot(R2, limits.SLOTS),
                        x.lookup(ROUTER_PUBLISHED, R0, R0),
                        x.destination_nat(family, R0, after[0]),
                    ),
                    # The source is checked here too, so that only the node gets in while its own table is missing.
                    _rule(
                        *from_uplink,
                        *(x.destination_address(family, R0), x.equals(R0, _sibling(uplink_address, ROUTE_HOST))),
                        *(x.source_address(family, R0), x.equals(R0, _sibling(uplink_address, NODE_HOST))),
                        x.layer4_protocol(R0),
                        x.destination_port(R1),
                        x.lookup(ROUTER_ROUTES, R0, R0),
                        x.destination_nat(family, R0, after[0]),
                    ),
                    _rule(
                        x.destination_address(family, R0),
                        x.random_slot(after[0], limits.SLOTS),
                        x.lookup(ROUTER_BACKENDS, R0, R0),
                        x.destination_nat(family, R0),
                    ),
                ),
            ),
            # A datagram for a port without tasks ends here. Otherwise its untranslated conntrack entry would be
            # stored, and would keep the sender from the next task.
            (_filter("input", HOOK_INPUT), (_rule(*is_udp, x.reject_closed_port(family)),)),
            (_filter("forward", HOOK_FORWARD), (*_drop_crafted_packets(family, to_uplink, vxlan_port), *egress)),
            (
                _nat("postrouting", HOOK_POSTROUTING, PRIORITY_SRCNAT),
                (
                    # A task that connects to itself through a VIP would drop the packet as martian.
                    _rule(
                        x.source_address(family, R0),
                        x.destination_address(family, after[0]),
                        x.member(ROUTER_HAIRPIN, R0),
                        *pose_as_gateway,
                    ),
                    *mesh_sources,
                    # Such a client would pass for a task, and get what the server sends to that task as replies.
                    *(
                        _rule(*came_by_uplink, x.source_address(family, R0), match, *pose_as_gateway)
                        for match in in_subnets
                    ),
                    # Networks may have overlapping subnets, so task addresses must not leave the router.
                    *outbound,
                ),
            ),
        ),
        sets=_router_sets(family),
    )


def task_ruleset(udp_port: int, tcp_port: int, *, translate: bool | None = None) -> Ruleset:
    """Returns a task's table, which redirects 127.0.0.11:53 to the DNS server's sockets.

    Ports are rewritten statelessly. NAT would make the kernel track all of the task's connections, which costs 20% of
    its throughput. If the task enables conntrack itself, it sees port 53 in both directions.

    ``translate`` selects NAT instead. That is the default in user namespaces, where packets cannot be rewritten.
    """
    sockets = [(x.PROTOCOL_UDP, udp_port.to_bytes(2, "big")), (x.PROTOCOL_TCP, tcp_port.to_bytes(2, "big"))]
    if in_user_namespace() if translate is None else translate:
        questions = [_to_resolver(protocol, _translated(port)) for protocol, port in sockets]
        return Ruleset(chains=((_nat("output", HOOK_OUTPUT, PRIORITY_DSTNAT), tuple(questions)),))
    questions = [
        _to_resolver(protocol, (x.immediate(R0, port), x.set_destination_port(protocol, R0)))
        for protocol, port in sockets
    ]
    answers = [
        _rule(
            *(x.source_address(IPV4, R0), *_match_resolver(protocol)),
            *(x.source_port(R0), x.equals(R0, port)),
            *(x.immediate(R0, _DNS_PORT), x.set_source_port(protocol, R0)),
        )
        for protocol, port in sockets
    ]
    return Ruleset(
        chains=(
            (Chain("questions", "filter", HOOK_OUTPUT, PRIORITY_DSTNAT), tuple(questions)),
            (Chain("answers", "filter", HOOK_OUTPUT, PRIORITY_RAW), tuple(answers)),
        )
    )


def _match_resolver(protocol: int) -> tuple[bytes, ...]:
    """Matches packets of a protocol if the first register holds the DNS server's address."""
    return x.equals(R0, _RESOLVER), x.layer4_protocol(R0), x.equals(R0, bytes((protocol,)))


def _to_resolver(protocol: int, change: tuple[bytes, ...]) -> NftRule:
    port = x.destination_port(R0), x.equals(R0, _DNS_PORT)
    return _rule(x.destination_address(IPV4, R0), *_match_resolver(protocol), *port, *change)


def _translated(port: bytes) -> tuple[bytes, ...]:
    return x.immediate(R0, _RESOLVER), x.immediate(R1, port), x.destination_nat(IPV4, R0, R1)


# ---- elements ------------------------------------------------------------------------------------------------------
PROTOCOL_NUMBERS = {"tcp": x.PROTOCOL_TCP, "udp": x.PROTOCOL_UDP, "sctp": x.PROTOCOL_SCTP}


def port_words(protocol: str, port: int) -> bytes:
    """Encodes an ``inet_proto . inet_service`` key."""
    return bytes((PROTOCOL_NUMBERS[protocol], 0, 0, 0)) + port_word(port)


def port_word(port: int) -> bytes:
    """Encodes a port as a 32-bit word."""
    return port.to_bytes(2, "big") + b"\0\0"


def vni_word(vni: int) -> bytes:
    """Encodes a VNI as a 32-bit word."""
    return vni.to_bytes(3, "big") + b"\0"


def slot_word(slot: int) -> bytes:
    """Encodes a slot number as a 32-bit word in host byte order, as ``numgen`` does."""
    return slot.to_bytes(4, sys.byteorder)


def read_slot_word(word: bytes) -> int:
    """Decodes the result of ``slot_word``."""
    return int.from_bytes(word, sys.byteorder)
