"""Builds warnings about host firewall settings that may break networking and that orch cannot override."""

from __future__ import annotations

from orch_network import limits
from orch_network.kernel.nftables import Hook, ListedChain

#: nft's name for each table family, by NFPROTO_* number.
_FAMILY_NAMES = {1: "inet", 2: "ip", 10: "ip6"}


def drops_forwarded(listed: ListedChain) -> bool:
    """Returns whether an nftables chain belongs to another firewall, is on the forward hook, and has a drop policy."""
    return listed.chain.hook == Hook.FORWARD and listed.drops_by_policy and listed.table != limits.TABLE


def drop_policy_summary(listed: ListedChain) -> str:
    """Returns a one-line message which says that this nftables chain drops forwarded packets by policy."""
    table = f"{_FAMILY_NAMES.get(listed.family, '?')} {listed.table}"
    return f"chain {listed.chain.name} of table {table} drops forwarded packets by policy"
