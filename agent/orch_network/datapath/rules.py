"""The constant rules of the three kinds of namespace. All that varies stands in sets and maps.

Node and router have one table per address family, with the same rules; none for a family that no network there has.

node    published, published_at   -> the router of the port's network
router  backends   (VIP . slot)                -> address of a task
published  (protocol . port . slot)    -> address . port of a task
hairpin    (address . address)         tasks that may be their own backend
task    127.0.0.11:53                          -> the resolver's sockets
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from dataclasses import dataclass

from orch_network import limits
from orch_network.addresses import IPV4, IPV6, Family, Subnet, family_of, parse_address
from orch_network.datapath.digest import short_digest
from orch_network.kernel import nftexpr as x
from orch_network.kernel.netns import in_user_namespace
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
    TYPE_INET_PROTO,
    TYPE_INET_SERVICE,
    TYPE_IPV4_ADDR,
    TYPE_IPV6_ADDR,
    TYPE_MARK,
    Chain,
    ElementSet,
    NftRule,
)

R = x.REG
R0, R1, R2 = R[:3]

#: The packet mark, inside routers only, of answers to outside clients; a routing rule sends them to the uplink.
ANSWER_MARK = 1

#: The packet mark, inside routers only, of what answers a flow into the subnet: its client may be another node.
MESH_ANSWER_MARK = 2

_RESOLVER, _DNS_PORT = parse_address(limits.DNS_ADDRESS, "resolver"), (53).to_bytes(2, "big")
_METADATA = [parse_address(text, "metadata") for text in limits.METADATA_ADDRESSES]

#: Maps of the node: to the router of the port's network, by port, and by address and port.
NODE_PUBLISHED, NODE_PUBLISHED_AT = "published", "published_at"
#: Maps and set of a router, see above.
ROUTER_BACKENDS, ROUTER_PUBLISHED, ROUTER_HAIRPIN = "backends", "published", "hairpin"


def _address_type(family: Family) -> int:
    return TYPE_IPV4_ADDR if family is IPV4 else TYPE_IPV6_ADDR


def _node_sets(family: Family) -> tuple[ElementSet, ...]:
    address = _address_type(family)
    return (
        ElementSet(NODE_PUBLISHED, (TYPE_INET_PROTO, TYPE_INET_SERVICE), (address,)),
        ElementSet(NODE_PUBLISHED_AT, (address, TYPE_INET_PROTO, TYPE_INET_SERVICE), (address,)),
    )


def _router_sets(family: Family) -> tuple[ElementSet, ...]:
    address = _address_type(family)
    return (
        ElementSet(ROUTER_BACKENDS, (address, TYPE_MARK), (address,)),
        ElementSet(ROUTER_PUBLISHED, (TYPE_INET_PROTO, TYPE_INET_SERVICE, TYPE_MARK), (address, TYPE_INET_SERVICE)),
        ElementSet(ROUTER_HAIRPIN, (address, address)),
    )


@dataclass(frozen=True, slots=True)
class Ruleset:
    """The wanted shape of table ``orch`` in one namespace: chains with their rules (None: not ours to fill), sets."""

    chains: tuple[tuple[Chain, tuple[NftRule, ...] | None], ...]
    sets: tuple[ElementSet, ...] = ()


def _rule(*expressions: bytes) -> NftRule:
    encoded = b"".join(expressions)
    return NftRule(encoded, b"orch:" + short_digest(encoded, 8).encode())


def _nat(name: str, hook: int, priority: int) -> Chain:
    return Chain(name, "nat", hook, priority)


def _filter(name: str, hook: int) -> Chain:
    return Chain(name, "filter", hook, PRIORITY_FILTER)


def node_ruleset(family: Family) -> Ruleset:
    """The node's table: published ports in, masquerade out, nothing between networks, the operator's chain first."""
    after = R[family.words :]
    from_routers = (x.input_link_name(R0), x.equals(R0, limits.UPLINK_PREFIX.encode()))
    to_routers = (x.output_link_name(R0), x.equals(R0, limits.UPLINK_PREFIX.encode()))
    not_to_routers = (x.output_link_name(R0), x.differs(R0, limits.UPLINK_PREFIX.encode()))
    pool, length = (limits.UPLINK_POOL, limits.UPLINK_PREFIX_LENGTH)
    if family is IPV6:
        pool, length = (limits.UPLINK_POOL6, limits.UPLINK_PREFIX_LENGTH6)
    from_uplink_pool = (x.source_address(family, R0), x.in_subnet(R0, pool, length))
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
    # route_localnet on uplinks must not open the node's own loopback services to tasks. (The kernel takes packets to
    # ::1 from no link.)
    keep_loopback_closed = _rule(
        *from_routers,
        x.destination_address(family, R0),
        x.in_subnet(R0, *loopback_pool),
        x.is_new_connection(R0),
        x.drop(),
    )
    return Ruleset(
        chains=(
            (Chain(limits.USER_CHAIN), None),
            (_nat("prerouting", HOOK_PREROUTING, PRIORITY_DSTNAT), publish),
            (_nat("output", HOOK_OUTPUT, PRIORITY_DSTNAT), publish),
            *(((_filter("input", HOOK_INPUT), (keep_loopback_closed,)),) if family is IPV4 else ()),
            (
                _filter("forward", HOOK_FORWARD),
                (
                    _rule(x.jump(limits.USER_CHAIN)),
                    # Into a network only by a published port: networks do not see each other, nor outsiders them.
                    _rule(*to_routers, x.is_new_connection(R0), x.is_untranslated(R0), x.drop()),
                ),
            ),
            (
                _nat("postrouting", HOOK_POSTROUTING, PRIORITY_SRCNAT),
                (
                    # The node's own 127.0.0.1:port, which no router could answer.
                    _rule(*to_routers, x.source_address(family, R0), x.in_subnet(R0, *loopback_pool), x.masquerade()),
                    # A task that calls a published port by the node's address: its router would see its own address.
                    _rule(*to_routers, *from_uplink_pool, x.masquerade()),
                    _rule(*not_to_routers, *from_uplink_pool, x.masquerade()),
                ),
            ),
        ),
        sets=_node_sets(family),
    )


def router_ruleset(
    subnets: Sequence[Subnet],
    gateway: bytes,
    uplink_address: bytes,
    *,
    internal: bool,
    underlay: bytes = b"",
    cloud_metadata: bool = False,
    vxlan_port: int = limits.VXLAN_PORT,
) -> Ruleset:
    """A router's table: balancing, hairpin, egress; with ``underlay``, this node's address there, the mesh."""
    family = family_of(gateway)
    after = R[family.words :]
    from_uplink = (x.input_link_name(R0), x.equals(R0, limits.ROUTER_UPLINK.encode() + b"\0"))
    to_uplink = (x.output_link_name(R0), x.equals(R0, limits.ROUTER_UPLINK.encode() + b"\0"))
    in_subnets = [x.in_subnet(R0, subnet.network, subnet.prefix_length) for subnet in subnets]
    hide_source = (x.immediate(R2, uplink_address), x.source_nat(family, R2))
    # A node's own address names it to the router of the task, which cannot tell clients of two nodes apart otherwise.
    mesh_answers: tuple[NftRule, ...] = ()
    mesh_sources: tuple[NftRule, ...] = ()
    if underlay:
        mesh_answers = tuple(
            _rule(
                x.original_destination(family, R0),
                in_subnet,
                x.is_answer(R0),
                x.immediate(R0, MESH_ANSWER_MARK.to_bytes(4, sys.byteorder)),
                x.set_mark(R0),
            )
            for in_subnet in in_subnets
        )
        mesh_sources = (
            _rule(
                x.output_link_name(R0),
                x.equals(R0, limits.OVERLAY_LINK.encode() + b"\0"),
                x.original_destination(family, R0),
                x.equals(R0, uplink_address),
                x.immediate(R2, underlay),
                x.source_nat(family, R2),
            ),
        )
    # Of IPv4 the kernel checks this itself (rp_filter).
    honest_sources: tuple[NftRule, ...] = ()
    if family is IPV6:
        from_tasks = (x.input_link_name(R0), x.equals(R0, limits.TASK_LINK_PREFIX.encode()))
        honest_sources = (_rule(*from_tasks, x.has_no_way_back(R0), x.drop()),)
    refuse = (x.is_new_connection(R0), x.reject_prohibited(family))
    egress = [_rule(*to_uplink, *refuse)] if internal else []
    egress += [
        _rule(x.destination_address(family, R0), x.equals(R0, address), *refuse)
        for address in _METADATA
        if family_of(address) is family and not cloud_metadata
    ]
    # A node would unwrap such a packet into whichever network it names. Replies are dropped too: a task can be the
    # client as well, and choose this port.
    is_udp = (x.layer4_protocol(R0), x.equals(R0, bytes((x.PROTOCOL_UDP,))))
    to_overlay_port = (x.destination_port(R0), x.equals(R0, vxlan_port.to_bytes(2, "big")))
    egress.append(_rule(*is_udp, *to_uplink, *to_overlay_port, x.drop()))
    # Raw sockets can send packets that belong to no connection. These skip NAT and all rules about new connections.
    drop_untracked = _rule(*to_uplink, x.has_no_connection(R0), x.drop())
    return Ruleset(
        chains=(
            (
                Chain("answers", "filter", HOOK_PREROUTING, PRIORITY_MANGLE),
                (
                    *honest_sources,
                    # An outside client's address may lie in the subnet: what answers it must leave by the uplink.
                    _rule(
                        x.original_destination(family, R0),
                        x.equals(R0, uplink_address),
                        x.is_answer(R0),
                        x.immediate(R0, ANSWER_MARK.to_bytes(4, sys.byteorder)),
                        x.set_mark(R0),
                    ),
                    *mesh_answers,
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
                    _rule(
                        x.destination_address(family, R0),
                        x.random_slot(after[0], limits.SLOTS),
                        x.lookup(ROUTER_BACKENDS, R0, R0),
                        x.destination_nat(family, R0),
                    ),
                ),
            ),
            (_filter("forward", HOOK_FORWARD), (drop_untracked, *egress)),
            (
                _nat("postrouting", HOOK_POSTROUTING, PRIORITY_SRCNAT),
                (
                    # A task balanced to itself would see its own address as the client and drop it as martian.
                    _rule(
                        x.source_address(family, R0),
                        x.destination_address(family, after[0]),
                        x.member(ROUTER_HAIRPIN, R0),
                        x.immediate(R2, gateway),
                        x.source_nat(family, R2),
                    ),
                    *mesh_sources,
                    # Subnets of networks may overlap, so no task address leaves its router.
                    *(_rule(*to_uplink, x.source_address(family, R0), each, *hide_source) for each in in_subnets),
                ),
            ),
        ),
        sets=_router_sets(family),
    )


def task_ruleset(udp_port: int, tcp_port: int, *, translate: bool | None = None) -> Ruleset:
    """A task's table: what it sends to 127.0.0.11:53 reaches the resolver's sockets, and answers come from there.

    Ports are rewritten packet by packet. With NAT the kernel would track all connections of the task for the sake of
    these, which costs a fifth of its throughput. Where the task's own rules have it track, it sees port 53 both ways.

    With ``translate`` it is NAT all the same; by default where nobody may rewrite packets, which is in user namespaces.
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
            *(x.source_address(IPV4, R0), *_resolver_by(protocol)),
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


def _resolver_by(protocol: int) -> tuple[bytes, ...]:
    """Go on only if the address in the first register is the resolver's, and for packets of a protocol."""
    return x.equals(R0, _RESOLVER), x.layer4_protocol(R0), x.equals(R0, bytes((protocol,)))


def _to_resolver(protocol: int, change: tuple[bytes, ...]) -> NftRule:
    port = x.destination_port(R0), x.equals(R0, _DNS_PORT)
    return _rule(x.destination_address(IPV4, R0), *_resolver_by(protocol), *port, *change)


def _translated(port: bytes) -> tuple[bytes, ...]:
    return x.immediate(R0, _RESOLVER), x.immediate(R1, port), x.destination_nat(IPV4, R0, R1)


# ---- elements ------------------------------------------------------------------------------------------------------
PROTOCOL_NUMBERS = {"tcp": x.PROTOCOL_TCP, "udp": x.PROTOCOL_UDP, "sctp": x.PROTOCOL_SCTP}


def port_words(protocol: str, port: int) -> bytes:
    """``inet_proto . inet_service`` as key words."""
    return bytes((PROTOCOL_NUMBERS[protocol], 0, 0, 0)) + port_word(port)


def port_word(port: int) -> bytes:
    """A port as one word."""
    return port.to_bytes(2, "big") + b"\0\0"


_SLOT_WORDS = [slot.to_bytes(4, sys.byteorder) for slot in range(limits.SLOTS)]


def slot_word(slot: int) -> bytes:
    """A slot number as one word, as ``numgen`` leaves it in a register (host order)."""
    return _SLOT_WORDS[slot]


def read_slot_word(word: bytes) -> int:
    """The inverse of ``slot_word``."""
    return int.from_bytes(word, sys.byteorder)
