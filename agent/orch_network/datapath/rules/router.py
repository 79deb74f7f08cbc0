"""Generates the nftables table of a network's router: load balancing, SNAT, and the filters on what tasks send."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from orch_network import limits
from orch_network.addresses import IPV6, Family, Subnet, family_of, format_address, mac_prefix, parse_address
from orch_network.datapath.rules.matches import (
    FAILS_REVERSE_PATH,
    FROM_TASKS,
    FROM_UPLINK,
    NON_NODE_PRIORITY,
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

#: The packet mark for replies to external clients. A routing rule sends these replies to the uplink.
REPLY_MARK = 1
#: The packet mark for replies in flows that were addressed to the network's subnet. Their client may be another node
#: that forwards for the routing mesh.
MESH_REPLY_MARK = 2
#: The interface group of the router's links to confined tasks, whose source ports are restricted (`Task.confined`).
CONFINED_GROUP = 1

#: The protocol numbers of the IPv6 extension headers (RFC 8200, section 4).
_IPV6_EXTENSION_HEADERS = {"hop-by-hop": 0, "routing": 43, "fragment": 44, "authentication": 51, "destination": 60}
_METADATA = [parse_address(text, "metadata") for text in limits.METADATA_ADDRESSES]


@dataclass(frozen=True, slots=True)
class RouterSettings:
    """The settings from which a router's nftables rules are generated, for one address family.

    `protocol.Network` documents the options.
    """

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
        """The address family of these settings, which is that of the gateway."""
        return family_of(self.gateway)

    def on_uplink(self, host: int) -> str:
        """Returns, as text, the address with this host number (such as `ROUTER_HOST`) on the router's uplink."""
        return format_address(self.uplink.address(self.family, host))


def router_ruleset(router: RouterSettings) -> Ruleset:
    """Returns the chains, rules and sets of a router's nftables table for one address family."""
    # If the datagram were accepted, the kernel would store an untranslated conntrack entry for it. That entry would
    # keep the sender from reaching the port's next task.
    closed_port = Rule("a datagram for a port without tasks ends here", "meta l4proto udp reject")
    no_peer = Rule(
        "reset a connection whose task is gone",
        "ct state new tcp flags & (syn | rst) == 0 fib daddr oif 0 reject with tcp reset",
    )
    chains = {
        Chain("answers", "filter", Hook.PREROUTING, MANGLE): _forged_sources(router) + _mark_replies(router),
        Chain("prerouting", "nat", Hook.PREROUTING, DSTNAT): _balance(router),
        Chain("resets", "filter", Hook.PREROUTING, FILTER): [no_peer],
        Chain("input", "filter", Hook.INPUT, FILTER): [closed_port],
        Chain("forward", "filter", Hook.FORWARD, FILTER): _crafted_packets(router) + _egress(router),
        Chain("postrouting", "nat", Hook.POSTROUTING, SRCNAT): _inbound_sources(router) + _outbound_sources(router),
    }
    return Ruleset(chains, router_sets(router.family))


def _forged_sources(router: RouterSettings) -> list[Rule]:
    rules = []
    if router.family is IPV6:  # for IPv4, the kernel's rp_filter checks this
        rules.append(Rule("a task may send only from its own address", f"{FROM_TASKS} {FAILS_REVERSE_PATH} drop"))
    rules.append(Rule("VXLAN that the node has labelled as a stranger's", f"meta priority {NON_NODE_PRIORITY} drop"))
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
        # Older versions of libnftables refuse numgen in a map key, so the slot is passed through the conntrack mark.
        # Each namespace has its own marks, so the host and tasks never see it.
        Rule("draw a slot for the new connection", f"ct mark set numgen random mod {limits.SLOTS}"),
        Rule(
            "balance published ports",
            f"{FROM_UPLINK} {ip} daddr {router.on_uplink(ROUTER_HOST)} "
            f"dnat {ip} to meta l4proto . th dport . ct mark map @published",
        ),
        # The router checks the source too, so that only the node can connect even while the node's table is missing.
        Rule(
            "lead HAProxy to the targets of routes",
            f"{FROM_UPLINK} {ip} daddr {router.on_uplink(ROUTE_HOST)} {ip} saddr {router.on_uplink(NODE_HOST)} "
            f"dnat {ip} to meta l4proto . th dport map @routes",
        ),
        Rule("balance the VIPs of services", f"dnat to {ip} daddr . ct mark map @backends"),
    ]


def _crafted_packets(router: RouterSettings) -> list[Rule]:
    """Returns the router's rules that drop packets crafted with a raw socket to bypass the other firewall rules.

    In these rules, ``@th,OFFSET,LENGTH`` counts bits from the start of the transport header.
    """
    mac = mac_prefix(router.family)
    has_vxlan_flags = "@th,64,32 0x08000000"
    has_frame_for_node = f"@th,128,{8 * len(mac)} 0x{mac.hex()}"
    rules = [
        Rule(
            "packets without a connection would skip NAT and the rules below",
            f"{TO_UPLINK} ct state invalid,untracked drop",
        ),
        # With checksum offload, a sender can make the network card overwrite any two bytes, such as the port, after the
        # last rule has run. That can disguise the protocol, the port or the content, but only one of them.
        Rule(
            "VXLAN for a node, with any protocol and port", f"{TO_UPLINK} {has_vxlan_flags} {has_frame_for_node} drop"
        ),
    ]
    if router.family is IPV6:
        # Rules and conntrack may disagree about the ports of a packet with extension headers. Fragments have already
        # been reassembled at this point, so they do not match.
        for name, number in _IPV6_EXTENSION_HEADERS.items():
            rules.append(Rule(f"the {name} header could hide the ports", f"{TO_UPLINK} ip6 nexthdr {number} drop"))
        # An offloaded checksum can also turn the protocol number into that of an extension header. The fragment header
        # is the only extension header behind which nodes accept VXLAN.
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
    # Replies are dropped too, because a task acting as the client could choose the VXLAN port as its source port.
    rules.append(
        Rule(
            "a node would deliver a task's VXLAN into any network",
            f"meta l4proto udp {TO_UPLINK} udp dport {router.vxlan_port:d} drop",
        )
    )
    return rules


def _inbound_sources(router: RouterSettings) -> list[Rule]:
    """Returns the router's SNAT rules for the connections in which a task must not see its client's real address.

    These are hairpin connections, routing mesh connections to tasks on other nodes, and connections from external
    clients whose address lies in the network's subnet.
    """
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
        # The source port is randomised. A client that could choose it would receive whatever the task sends to that
        # port of this node.
        pose_as_node = f"snat to {alias}:{port_range(CONFINED_PORTS)} fully-random"
        rules += [
            Rule(
                "routing mesh: the remote router replies to this node",
                f"{TO_OVERLAY} {_came_by_uplink(router)} meta l4proto {protocol} {pose_as_node}",
            )
            for protocol in PROTOCOL_NUMBERS
        ]
    # A client with a task's address would also receive, as replies, whatever the server sends to the real task.
    rules += [
        Rule(
            "an external client with an address in the subnet would pass for a task",
            f"{_came_by_uplink(router)} {ip} saddr {cidr(subnet)} {pose_as_gateway}",
        )
        for subnet in router.subnets
    ]
    return rules


def _outbound_sources(router: RouterSettings) -> list[Rule]:
    """Returns the SNAT rules that give traffic from tasks one of the router's uplink addresses as its source.

    Task addresses must never leave the router, because the subnets of different networks may overlap.
    """
    ip = ip_keyword(router.family)
    # UDP leaves from the address that published ports lead to, so that a server can send first from its published port.
    # An isolated network is the exception, because its ports have different owners.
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
    """Returns an nft match for the flows that entered the router through a published port or from HAProxy.

    The two kinds of flow go to adjacent uplink addresses, so one prefix covers both.
    """
    return f"ct original {ip_keyword(router.family)} daddr {router.on_uplink(ROUTER_HOST)}/{router.family.bits - 1}"
