"""Generates the chains of the host's table that mark the packets which may pass the host's own firewall.

The chains only set a bit of the packet mark, which one rule in the host's firewall accepts (see `host.firewall`). They
run just before that firewall. orch's other chains still drop what they would drop without the mark.
"""

from __future__ import annotations

from orch_network import limits
from orch_network.addresses import Family
from orch_network.datapath.rules.matches import FROM_ROUTERS, TO_ROUTERS
from orch_network.datapath.rules.ruleset import FILTER, Rule, Ruleset, cidr, ip_keyword
from orch_network.datapath.rules.sets import mark_sets
from orch_network.datapath.uplink import UPLINK_POOLS
from orch_network.kernel.nftables import Chain, Hook

_INPUT = Chain("mark_input", "filter", Hook.INPUT, FILTER - 1)
_FORWARD = Chain("mark_forward", "filter", Hook.FORWARD, FILTER - 1)
_OUTPUT = Chain("mark_output", "filter", Hook.OUTPUT, FILTER - 1)
#: The same chains without rules, for a host whose firewall orch leaves alone.
NO_MARKS = Ruleset({_INPUT: [], _FORWARD: [], _OUTPUT: []})

_MARK = f"meta mark set meta mark | {limits.FIREWALL_MARK:#x} accept"
_CLEAR_MARK = Rule(
    "only orch decides which packets have its bit", f"meta mark set meta mark & {~limits.FIREWALL_MARK & 0xFFFFFFFF:#x}"
)
_TO_CLUSTER_PORT = "meta l4proto . th dport @cluster_ports"
_REPLY_FROM_CLUSTER_PORT = "ct direction reply meta l4proto . th sport @cluster_ports"
#: The name prefixes of the bridges of Docker, Podman, libvirt, LXD and Incus. These programs protect the unpublished
#: ports of their containers and virtual machines with rules in the host's firewall, which a marked packet would skip.
_GUEST_BRIDGES = ("docker", "br-", "podman", "virbr", "lxdbr", "incusbr")


def marks_ruleset(family: Family, *, admits_nodes: bool, admits_clients: bool) -> Ruleset:
    """Returns the chains, rules and sets that mark packets for the host's firewall, for one address family.

    Args:
        family: The address family.
        admits_nodes: Whether other nodes may connect to the host's cluster ports.
        admits_clients: Whether anyone may connect to published ports.
    """
    chains = {
        _INPUT: _input(family, admits_nodes=admits_nodes),
        _FORWARD: _forward(admits_clients=admits_clients),
        _OUTPUT: _output(family),
    }
    return Ruleset(chains, mark_sets(family))


def _input(family: Family, *, admits_nodes: bool) -> list[Rule]:
    from_nodes = f"{ip_keyword(family)} saddr @nodes"
    rules = [
        _CLEAR_MARK,
        Rule("replies from routers", f"{FROM_ROUTERS} ct direction reply {_MARK}"),
        Rule("replies from the cluster ports of nodes", f"{from_nodes} {_REPLY_FROM_CLUSTER_PORT} {_MARK}"),
    ]
    if admits_nodes:
        rules += [
            Rule("from nodes to the cluster ports", f"{from_nodes} {_TO_CLUSTER_PORT} {_MARK}"),
            Rule("ICMP from nodes", f"{from_nodes} {_is_icmp(family)} {_MARK}"),
        ]
    return rules


def _forward(*, admits_clients: bool) -> list[Rule]:
    not_to_guests = " ".join(f'oifname != "{prefix}*"' for prefix in _GUEST_BRIDGES)
    rules = [
        _CLEAR_MARK,
        Rule("established connections, to tasks", f"{TO_ROUTERS} ct state established,related {_MARK}"),
        Rule("established connections, from tasks", f"{FROM_ROUTERS} ct state established,related {_MARK}"),
        Rule("from tasks, except to other programs' containers and VMs", f"{FROM_ROUTERS} {not_to_guests} {_MARK}"),
    ]
    if admits_clients:
        rules.append(
            Rule("to published ports, as the host filters no incoming traffic", f"{TO_ROUTERS} ct status dnat {_MARK}")
        )
    return rules


def _output(family: Family) -> list[Rule]:
    ip = ip_keyword(family)
    to_nodes = f"{ip} daddr @nodes"
    return [
        Rule(
            "orchd marks its own probes of other nodes' ports", f"{to_nodes} meta mark {limits.FIREWALL_MARK:#x} accept"
        ),
        _CLEAR_MARK,
        Rule("from the host to its routers", f"{TO_ROUTERS} {_MARK}"),
        # In this hook, the output link is still the one from before DNAT, which is the loopback link.
        Rule("from the host to its published ports", f"{ip} daddr {cidr(UPLINK_POOLS[family])} ct status dnat {_MARK}"),
        Rule("to the cluster ports of nodes", f"{to_nodes} {_TO_CLUSTER_PORT} {_MARK}"),
        Rule("replies from the cluster ports", f"{to_nodes} {_REPLY_FROM_CLUSTER_PORT} {_MARK}"),
        Rule("ICMP to nodes", f"{to_nodes} {_is_icmp(family)} {_MARK}"),
    ]


def _is_icmp(family: Family) -> str:
    """Returns the nft match for ICMP. It uses protocol numbers, because their names need /etc/protocols."""
    return f"meta l4proto {family.pick('1', '58')}"
