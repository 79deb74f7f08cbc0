"""Builds warnings about host firewall settings that may break networking and that orch cannot override."""

from __future__ import annotations

from collections.abc import Iterable

from orch_network import limits
from orch_network.addresses import Family
from orch_network.kernel.nftables import Hook, ListedChain

#: A warning as (summary, details with advice).
FirewallWarning = tuple[str, str]
#: nft's name for each table family, by NFPROTO_* number.
_FAMILY_NAMES = {1: "inet", 2: "ip", 10: "ip6"}


def drop_policies(chains: Iterable[ListedChain]) -> list[FirewallWarning]:
    """Returns a warning for each chain of another firewall that drops forwarded packets by default.

    Docker and ufw both create such chains.
    """
    detail = f"published ports and outgoing traffic of tasks fail unless it accepts links {limits.UPLINK_PREFIX}*"
    unique = dict.fromkeys(chains)  # chains of the inet family are listed for both IPv4 and IPv6
    return [(drop_policy_summary(listed), detail) for listed in unique if drops_forwarded(listed)]


def drops_forwarded(listed: ListedChain) -> bool:
    """Returns whether an nftables chain belongs to another firewall, is on the forward hook, and has a drop policy."""
    return listed.chain.hook == Hook.FORWARD and listed.drops_by_policy and listed.table != limits.TABLE


def drop_policy_summary(listed: ListedChain) -> str:
    """Returns a one-line message which says that this nftables chain drops forwarded packets by policy."""
    table = f"{_FAMILY_NAMES.get(listed.family, '?')} {listed.table}"
    return f"chain {listed.chain.name} of table {table} drops forwarded packets by policy"


def lost_user_rules(family: Family) -> FirewallWarning:
    """Returns the warning that a firewall reload has deleted the operator's rules from the chain ``user``."""
    return (
        f"your rules in chain {limits.USER_CHAIN} of table {_FAMILY_NAMES[family.number]} {limits.TABLE} were deleted",
        "they no longer filter traffic; put them into the file that the firewall loads, such as /etc/nftables.conf",
    )


def restricted_forwarding(family: Family, sign: str) -> FirewallWarning:
    """Returns the warning that the host forwards only orch's packets, although other software seems to need forwarding.

    ``sign`` describes the evidence for that software, such as a NAT table.
    """
    return (
        f"this node forwards {family.name} only for orch, but {sign}",
        "if it also routes for Docker, virtual machines or a VPN, run orchd with ORCHD_FORWARDING=all",
    )


def legacy_filter() -> FirewallWarning:
    """Returns the warning that legacy iptables has a filter table, which may drop forwarded packets."""
    return (
        "legacy iptables has a filter table on this node, which orch cannot read",
        f"if its FORWARD chain drops, accept links {limits.UPLINK_PREFIX}+ there",
    )
