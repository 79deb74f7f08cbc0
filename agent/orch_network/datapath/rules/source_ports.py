"""Generates the host's firewall rules that restrict the source ports of traffic from tasks.

Masqueraded tasks share the node's address. If a task sent from a port on which the node receives traffic, conntrack
would treat the packets of a client or of another node to that port as replies, and deliver them to the task. So the
node rewrites the source port of such a flow.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from orch_network.addresses import Family
from orch_network.datapath.rules.matches import FROM_ROUTERS, TCP_SYN, is_uplink_host
from orch_network.datapath.rules.ruleset import Rule, ip_keyword
from orch_network.datapath.rules.sets import PROTOCOL_NUMBERS, port_of
from orch_network.datapath.uplink import CONFINED_HOST

#: The source ports that confined tasks (`Task.confined`) may use. The range starts where Linux's ephemeral ports start.
CONFINED_PORTS = range(32768, 65536)
#: The default range of replacements for forbidden source ports. It lies above Linux's ephemeral ports.
SPARE_PORTS = range(61000, 65536)

_SOURCE_PORT = "meta l4proto . th sport"


def spare_ports(published: Iterable[bytes]) -> range:
    """Chooses the range of ports that replace the source ports from which tasks may not send.

    The high ports are divided into blocks of equal size, and the block with the fewest published ports is returned. In
    a tie, the highest block wins. ``published`` has the nftables keys of the published ports.
    """
    size = len(SPARE_PORTS)
    # Blocks are numbered from the highest port down.
    taken = Counter((SPARE_PORTS[-1] - port_of(key)) // size for key in published)
    emptiest = min(range(len(CONFINED_PORTS) // size), key=lambda block: taken[block])
    end = SPARE_PORTS.stop - size * emptiest
    return range(end - size, end)


def port_range(ports: range) -> str:
    """Formats a range of ports for an nft rule, as FIRST-LAST."""
    return f"{ports[0]}-{ports[-1]}"


def replace_source_ports(family: Family, spare: range) -> list[Rule]:
    """Returns the masquerading rules that rewrite a task's source port if the task may not send from that port.

    ``spare`` is the range of replacements for the ports of the host's servers and of other networks.
    """
    from_confined = f"ct original {ip_keyword(family)} saddr {is_uplink_host(family, CONFINED_HOST)}"
    use_spare_port = f"masquerade to :{port_range(spare)} fully-random"
    use_high_port = f"masquerade to :{port_range(CONFINED_PORTS)}"  # a port that is already in the range is kept
    rules = []
    for protocol in PROTOCOL_NUMBERS:
        from_tasks = f"{FROM_ROUTERS} meta l4proto {protocol}"
        for what, from_port in _forbidden_ports(family).items():
            rules.append(
                Rule(f"a task that sends from {what} gets another", f"{from_tasks} {from_port} {use_spare_port}")
            )
        rules.append(Rule("confined tasks send from high ports", f"{from_tasks} {from_confined} {use_high_port}"))
        if protocol == "udp":
            rules.append(
                Rule(
                    "publishing a port takes over its UDP flows, so they avoid the ports that teams may publish",
                    f"{from_tasks} udp sport >= 1024 {_is_not_publisher(family)} {use_high_port}",
                )
            )
    return rules


def drop_forbidden_source_ports(family: Family) -> list[Rule]:
    """Returns the rules that drop a task's packets if their source port is still forbidden after masquerading.

    Masquerading itself may pick such a port. If the first packet of a flow is dropped, the kernel stores no conntrack
    entry for the flow.
    """
    forbidden = _forbidden_ports(family).items()
    rules = [
        Rule(
            "no task sends from the port of VXLAN or WireGuard", f"{FROM_ROUTERS} {_SOURCE_PORT} @data_path_ports drop"
        )
    ]
    for what, from_port in forbidden:
        rules.append(Rule(f"no task starts a flow from {what}", f"{FROM_ROUTERS} ct state new {from_port} drop"))
    # A task's flow may be older than the server on that port. A client that is connecting to the server would mistake
    # the task's retransmitted SYN for a TCP simultaneous open.
    for what, from_port in forbidden:
        rules.append(Rule(f"no task repeats a SYN from {what}", f"{FROM_ROUTERS} {TCP_SYN} {from_port} drop"))
    return rules


def _forbidden_ports(family: Family) -> dict[str, str]:
    """Returns the nft matches for the source ports from which a task may not send, keyed by a description.

    These are the ports that other networks publish, and the ports of servers on the host.
    """
    return {
        "a published port of others": f"{_SOURCE_PORT} @published_ports {_is_not_publisher(family)}",
        "a port of the host's servers": f"{_SOURCE_PORT} @host_ports",
    }


def _is_not_publisher(family: Family) -> str:
    return f"ct original {ip_keyword(family)} saddr . {_SOURCE_PORT} != @publishers"
