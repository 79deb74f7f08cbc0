"""Warnings about the host's other firewall rules, which orch cannot override."""

from __future__ import annotations

from collections.abc import Iterable

from orch_network import limits
from orch_network.addresses import Family
from orch_network.kernel.nftables import Hook, ListedChain

#: A summary, and details with advice.
FirewallWarning = tuple[str, str]
#: By NFPROTO_* number.
_FAMILY_NAMES = {1: "inet", 2: "ip", 10: "ip6"}


def drop_policies(chains: Iterable[ListedChain]) -> list[FirewallWarning]:
    """Warns about each foreign chain that drops forwarded packets by default, as Docker's and ufw's do."""
    detail = f"published ports and outgoing traffic of tasks fail unless it accepts links {limits.UPLINK_PREFIX}*"
    unique = dict.fromkeys(chains)  # both families list the chains of inet
    return [(drop_policy_summary(listed), detail) for listed in unique if drops_forwarded(listed)]


def drops_forwarded(listed: ListedChain) -> bool:
    """Returns whether a chain is foreign, and drops the forwarded packets that none of its rules accepts."""
    return listed.chain.hook == Hook.FORWARD and listed.drops_by_policy and listed.table != limits.TABLE


def drop_policy_summary(listed: ListedChain) -> str:
    """Describes such a chain."""
    table = f"{_FAMILY_NAMES.get(listed.family, '?')} {listed.table}"
    return f"chain {listed.chain.name} of table {table} drops forwarded packets by policy"


def lost_user_rules(family: Family) -> FirewallWarning:
    """Warns that a firewall reload has deleted the operator's rules."""
    return (
        f"your rules in chain {limits.USER_CHAIN} of table {_FAMILY_NAMES[family.number]} {limits.TABLE} were deleted",
        "they no longer filter traffic; put them into the file that the firewall loads, such as /etc/nftables.conf",
    )


def restricted_forwarding(family: Family, sign: str) -> FirewallWarning:
    """Warns that orch may drop what the host forwards for another program, of which there is this sign."""
    return (
        f"this node forwards {family.name} only for orch, but {sign}",
        "if it also routes for Docker, virtual machines or a VPN, run orchd with ORCHD_FORWARDING=all",
    )


def legacy_filter() -> FirewallWarning:
    """Warns that legacy iptables may drop forwarded packets."""
    return (
        "legacy iptables has a filter table on this node, which orch cannot read",
        f"if its FORWARD chain drops, accept links {limits.UPLINK_PREFIX}+ there",
    )
