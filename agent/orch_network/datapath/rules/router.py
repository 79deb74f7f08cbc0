"""A router's table: load balancing, source addresses, and what tasks may send."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from orch_network import limits
from orch_network.addresses import IPV6, Family, Subnet, family_of, format_address, mac_prefix, parse_address
from orch_network.datapath.rules.matches import (
    FAILS_REVERSE_PATH,
    FROM_TASKS,
    FROM_UPLINK,
    STRANGER_PRIORITY,
    TO_OVERLAY,
    TO_TASKS,
    TO_UPLINK,
)
from orch_network.datapath.rules.ruleset import (
    DSTNAT,
    FILTER,
    MANGLE,
    SRCNAT,
    Rule,
    Ruleset,
    cidr,
    ip_keyword,
    reject_as_prohibited,
)
from orch_network.datapath.rules.sets import PROTOCOL_NUMBERS, router_sets
from orch_network.datapath.rules.source_ports import CONFINED_PORTS, port_range
from orch_network.datapath.uplink import CONFINED_HOST, NODE_HOST, OUTBOUND_HOST, ROUTE_HOST, ROUTER_HOST, Uplink
from orch_network.kernel.nftables import Chain, Hook

#: Marks replies to external clients. A routing rule sends them to the uplink.
REPLY_MARK = 1
#: Marks replies to flows that target the subnet, whose client may be another node.
MESH_REPLY_MARK = 2
#: The group of the links to confined tasks.
CONFINED_GROUP = 1

#: RFC 8200, section 4.
_IPV6_EXTENSION_HEADERS = {"hop-by-hop": 0, "routing": 43, "fragment": 44, "authentication": 51, "destination": 60}
_METADATA = [parse_address(text, "metadata") for text in limits.METADATA_ADDRESSES]


@dataclass(frozen=True, slots=True)
class RouterSettings:
    """All that a router's rules depend on, in one family. `Network` explains the options."""

    subnets: Sequence[Subnet]
    gateway: bytes
    uplink: Uplink
    #: The address by which remote tasks know this node. It is empty if the network is local to the node.
    node_alias: bytes = b""
    internal: bool = False
    isolated: bool = False
    cloud_metadata: bool = False
    vxlan_port: int = limits.VXLAN_PORT

    @property
    def family(self) -> Family:
        """The address family."""
        return family_of(self.gateway)

    def on_uplink(self, host: int) -> str:
        """Formats one of the uplink's addresses."""
        return format_address(self.uplink.address(self.family, host))


def router_ruleset(router: RouterSettings) -> Ruleset:
    """Returns a router's table for one family."""
    # Otherwise the datagram's untranslated conntrack entry would be stored, and keep the sender from the next task.
    closed_port = Rule("a datagram for a port without tasks ends here", "meta l4proto udp reject")
    chains = {
        Chain("answers", "filter", Hook.PREROUTING, MANGLE): _forged_sources(router) + _mark_replies(router),
        Chain("prerouting", "nat", Hook.PREROUTING, DSTNAT): _balance(router),
        Chain("input", "filter", Hook.INPUT, FILTER): [closed_port],
        Chain("forward", "filter", Hook.FORWARD, FILTER): _crafted_packets(router) + _egress(router),
        Chain("postrouting", "nat", Hook.POSTROUTING, SRCNAT): _inbound_sources(router) + _outbound_sources(router),
    }
    return Ruleset(chains, router_sets(router.family))


def _forged_sources(router: RouterSettings) -> list[Rule]:
    rules = []
    if router.family is IPV6:  # for IPv4, the kernel's rp_filter checks this
        rules.append(Rule("a task may send only from its own address", f"{FROM_TASKS} {FAILS_REVERSE_PATH} drop"))
    rules.append(Rule("VXLAN that the node has labelled as a stranger's", f"meta priority {STRANGER_PRIORITY} drop"))
    return rules


def _mark_replies(router: RouterSettings) -> list[Rule]:
    ip = ip_keyword(router.family)
    rules = [
        Rule(
            "replies to an external client use the uplink, even if its address is in the subnet",
            f"{_came_by_uplink(router)} ct direction reply meta mark set {REPLY_MARK}",
        )
    ]
    if router.node_alias:
        rules += [
            Rule(
                "replies to another node's routing mesh use the overlay",
                f"ct original {ip} daddr {cidr(subnet)} ct direction reply meta mark set {MESH_REPLY_MARK}",
            )
            for subnet in router.subnets
        ]
    return rules


def _balance(router: RouterSettings) -> list[Rule]:
    ip = ip_keyword(router.family)
    return [
        # Older libraries refuse numgen in a key, so the slot passes through the connection's mark.
        # Each namespace has its own marks, so the host and tasks never see it.
        Rule("draw a slot for the new connection", f"ct mark set numgen random mod {limits.SLOTS}"),
        Rule(
            "balance published ports",
            f"{FROM_UPLINK} {ip} daddr {router.on_uplink(ROUTER_HOST)} "
            f"dnat {ip} to meta l4proto . th dport . ct mark map @published",
        ),
        # The source is checked here too, so that only the node gets in while its own table is missing.
        Rule(
            "lead HAProxy to the targets of routes",
            f"{FROM_UPLINK} {ip} daddr {router.on_uplink(ROUTE_HOST)} {ip} saddr {router.on_uplink(NODE_HOST)} "
            f"dnat {ip} to meta l4proto . th dport map @routes",
        ),
        Rule("balance the VIPs of services", f"dnat to {ip} daddr . ct mark map @backends"),
    ]


def _crafted_packets(router: RouterSettings) -> list[Rule]:
    """Returns the rules against packets with which raw sockets would get around the other rules.

    ``@th,OFFSET,LENGTH`` counts bits from the start of the transport header.
    """
    mac = mac_prefix(router.family)
    has_vxlan_flags = "@th,64,32 0x08000000"
    has_frame_for_node = f"@th,128,{8 * len(mac)} 0x{mac.hex()}"
    rules = [
        Rule(
            "packets without a connection would skip NAT and the rules below",
            f"{TO_UPLINK} ct state invalid,untracked drop",
        ),
        # A sender can have the network card write a checksum over any two bytes, such as the port, after the last rule.
        # It can disguise the protocol, the port or the content, but only one of them.
        Rule(
            "VXLAN for a node, with any protocol and port", f"{TO_UPLINK} {has_vxlan_flags} {has_frame_for_node} drop"
        ),
    ]
    if router.family is IPV6:
        # Rules and connection tracking may disagree on the ports behind these. Fragments are reassembled by now.
        for name, number in _IPV6_EXTENSION_HEADERS.items():
            rules.append(Rule(f"the {name} header could hide the ports", f"{TO_UPLINK} ip6 nexthdr {number} drop"))
        # That checksum can also turn the protocol into an extension header. Nodes take VXLAN behind none but this one.
        like_first_udp_fragment = "@th,0,8 17 @th,16,16 & 0xfff8 == 0"
        rules.append(
            Rule(
                "a payload that could be read as a fragment of VXLAN",
                f"{TO_UPLINK} {like_first_udp_fragment} @th,80,16 {router.vxlan_port:d} drop",
            )
        )
    return rules


def _egress(router: RouterSettings) -> list[Rule]:
    ip = ip_keyword(router.family)
    reject = reject_as_prohibited(router.family)
    rules = []
    if router.internal:
        rules.append(Rule("the network is internal", f"{TO_UPLINK} ct state new {reject}"))
    if router.isolated:
        rules += [
            Rule("the tasks are isolated from each other", f"{FROM_TASKS} {TO_TASKS} {reject}"),
            Rule(
                "only replies to the routing mesh may enter the overlay",
                f"{FROM_TASKS} {TO_OVERLAY} ct state new {reject}",
            ),
            Rule("packets without a connection are not replies", f"{FROM_TASKS} ct state invalid,untracked drop"),
        ]
    if not router.cloud_metadata:
        rules += [
            Rule(
                "cloud metadata holds the node's credentials",
                f"{ip} daddr {format_address(address)} ct state new {reject}",
            )
            for address in _METADATA
            if family_of(address) is router.family
        ]
    # Replies are dropped too, because a task acting as the client could choose this as its source port.
    rules.append(
        Rule(
            "a node would deliver a task's VXLAN into any network",
            f"meta l4proto udp {TO_UPLINK} udp dport {router.vxlan_port:d} drop",
        )
    )
    return rules


def _inbound_sources(router: RouterSettings) -> list[Rule]:
    """Returns the rules for the cases in which a task must not see its client's address."""
    ip = ip_keyword(router.family)
    pose_as_gateway = f"snat to {format_address(router.gateway)}"
    rules = [
        Rule(
            "a task that reaches itself through a VIP would drop its own address as a source",
            f"{ip} saddr . {ip} daddr @hairpin {pose_as_gateway}",
        )
    ]
    if router.node_alias:
        alias = format_address(router.node_alias)
        if router.family is IPV6:
            alias = f"[{alias}]"
        # With a port of its choice, a client would get what the task sends to that port of this node.
        pose_as_node = f"snat to {alias}:{port_range(CONFINED_PORTS)} fully-random"
        rules += [
            Rule(
                "routing mesh: the remote router replies to this node",
                f"{TO_OVERLAY} {_came_by_uplink(router)} meta l4proto {protocol} {pose_as_node}",
            )
            for protocol in PROTOCOL_NUMBERS
        ]
    # Such a client would also get what the server sends to that task, as replies.
    rules += [
        Rule(
            "an external client with an address in the subnet would pass for a task",
            f"{_came_by_uplink(router)} {ip} saddr {cidr(subnet)} {pose_as_gateway}",
        )
        for subnet in router.subnets
    ]
    return rules


def _outbound_sources(router: RouterSettings) -> list[Rule]:
    """Returns the rules that keep task addresses inside the router, because the subnets of networks may overlap."""
    ip = ip_keyword(router.family)
    # A UDP server may send first from its published port, unless the network's ports have different owners.
    udp_host = CONFINED_HOST if router.isolated else ROUTER_HOST
    rules = [
        Rule(
            "the source of confined tasks",
            f"{TO_UPLINK} iifgroup {CONFINED_GROUP} snat to {router.on_uplink(CONFINED_HOST)}",
        )
    ]
    for subnet in router.subnets:
        leaves = f"{TO_UPLINK} {ip} saddr {cidr(subnet)}"
        rules += [
            Rule("the source of other tasks' UDP", f"{leaves} meta l4proto udp snat to {router.on_uplink(udp_host)}"),
            Rule("the source of all other traffic", f"{leaves} snat to {router.on_uplink(OUTBOUND_HOST)}"),
        ]
    return rules


def _came_by_uplink(router: RouterSettings) -> str:
    """Matches the flows of published ports and routes. One prefix covers the router's addresses for both."""
    return f"ct original {ip_keyword(router.family)} daddr {router.on_uplink(ROUTER_HOST)}/{router.family.bits - 1}"
