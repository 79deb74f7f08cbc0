"""Generates the nftables table of a task's namespace, which redirects 127.0.0.11:53 to the DNS server's sockets."""

from __future__ import annotations

from orch_network.datapath.rules.ruleset import DSTNAT, RAW, Rule, Ruleset
from orch_network.kernel.nftables import Chain, Hook
from orch_network.limits import DNS_ADDRESS


def task_ruleset(udp_port: int, tcp_port: int, *, translate: bool = False) -> Ruleset:
    """Returns a task's nftables table, which redirects DNS queries from port 53 to the DNS server's actual ports.

    By default, ports are rewritten statelessly. NAT would make the kernel track all of the task's connections, which
    costs 20% of its throughput. If the task enables conntrack itself, it sees port 53 in both directions.

    If ``translate`` is set, the table uses DNAT instead.
    """
    questions = []
    answers = []
    for protocol, port in (("udp", udp_port), ("tcp", tcp_port)):
        redirect = f"dnat to {DNS_ADDRESS}:{port:d}" if translate else f"{protocol} dport set {port:d}"
        questions.append(
            Rule("queries go to orch's DNS server", f"ip daddr {DNS_ADDRESS} {protocol} dport 53 {redirect}")
        )
        answers.append(
            Rule(
                "answers come from port 53", f"ip saddr {DNS_ADDRESS} {protocol} sport {port:d} {protocol} sport set 53"
            )
        )
    if translate:
        return Ruleset({Chain("output", "nat", Hook.OUTPUT, DSTNAT): questions})
    return Ruleset(
        {
            Chain("questions", "filter", Hook.OUTPUT, DSTNAT): questions,
            Chain("answers", "filter", Hook.OUTPUT, RAW): answers,
        }
    )
