"""Finds out whether the host's own firewall, such as that of Docker or ufw, filters incoming connections.

It also lists the chains that may drop packets, so that a message about blocked traffic can name them.

Source: linux/netfilter/nf_tables.h and nf_tables_compat.h.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from orch_network import limits
from orch_network.addresses import Family
from orch_network.host.forwarding import legacy_tables
from orch_network.kernel.netlink import parse_attributes
from orch_network.kernel.nftables import FAMILY_NAMES, Expression, Hook, ListedChain, Nftables

#: The comment by which orch recognises its rule. Keep this text: hosts save it, and deploy/package/prerm finds it.
RULE_COMMENT: Final = "accept what orch has marked"

# The netlink attribute numbers of nftables expressions, and some of the attributes' values.
_IMMEDIATE_DATA = 2
_DATA_VERDICT = 2
_VERDICT_CODE, _VERDICT_CHAIN = 1, 2
_DROP = bytes(4)
_PAYLOAD_LENGTH = 4
_XT_NAME = 1

#: The hooks that a packet passes, by the hook that tells where it comes from and where it goes.
_PATHS = {
    Hook.INPUT: (Hook.PREROUTING, Hook.INPUT),
    Hook.FORWARD: (Hook.PREROUTING, Hook.FORWARD, Hook.POSTROUTING),
    Hook.OUTPUT: (Hook.OUTPUT, Hook.POSTROUTING),
}
#: The expressions, and the matches and targets of iptables, that do not restrict which packets a rule applies to.
_ACTIONS = frozenset({"counter", "log", "immediate", "reject", "comment", "REJECT"})
#: The matches of iptables that test neither an address nor a port.
_BROAD_MATCHES = frozenset({"comment", "conntrack", "state"})

type _Rules = Sequence[Sequence[Expression]]


def filters_incoming(nftables: Nftables) -> bool:
    """Returns whether the host's firewall refuses incoming connections by default, in the family of ``nftables``.

    That is the case if another program's input chain has a drop policy, or a catch-all rule that drops or rejects. A
    list of banned addresses, such as fail2ban's, does not count. When in doubt the result is True, because ports then
    stay closed until the administrator opens them. So a filter table of legacy iptables counts, whose rules orch cannot
    read.

    Raises:
        KernelError: The host's rules could not be read.
    """
    if has_legacy_filter(nftables.family):
        return True
    return bool(default_drop_chains(nftables, [Hook.INPUT]))


def default_drop_chains(nftables: Nftables, hooks: Sequence[Hook]) -> list[ListedChain]:
    """Returns other programs' base chains at these hooks that drop or reject whatever they do not accept.

    Raises:
        KernelError: The host's rules could not be read.
    """
    return [listed for listed in _other_base_chains(nftables, hooks) if _drops(nftables, listed, _catch_all_rules)]


def dropping_chains(nftables: Nftables, hook: Hook, *, is_marked: bool = False) -> list[str]:
    """Describes other programs' chains that may drop or reject packets, as in "chain INPUT of table ip filter".

    The chains are those that packets of the family of ``nftables`` pass on their way through ``hook``, so they include
    prerouting and postrouting chains. The result only names suspects after a probe has failed.
    If the packets have orch's mark, as ``is_marked`` says, a chain that begins by accepting them is not a suspect.

    Raises:
        KernelError: The host's rules could not be read.
    """
    found = [
        f"chain {listed.chain.name} of table {FAMILY_NAMES[listed.family]} {listed.table}"
        for listed in _other_base_chains(nftables, _PATHS.get(hook, [hook]))
        if _drops(nftables, listed, list) and not (is_marked and nftables.starts_with(listed, RULE_COMMENT))
    ]
    if has_legacy_filter(nftables.family):
        found.append("table filter of legacy iptables")
    return found


def has_legacy_filter(family: Family) -> bool:
    """Returns whether legacy iptables has a filter table for an address family."""
    return "filter" in legacy_tables(family)


def _other_base_chains(nftables: Nftables, hooks: Sequence[Hook]) -> list[ListedChain]:
    return [listed for listed in nftables.all_chains() if listed.chain.hook in hooks and listed.table != limits.TABLE]


def _drops(nftables: Nftables, listed: ListedChain, select: Callable[[_Rules], _Rules]) -> bool:
    """Returns whether a base chain has a drop policy, or reaches a rule that drops or rejects.

    ``select`` chooses the rules that count from the rules of each chain. Only their jumps are followed.
    """
    if listed.drops_by_policy:
        return True
    reached = [listed.chain.name]
    for name in reached:
        for rule in select(list(nftables.rules(listed.family, listed.table, name))):
            for expression in rule:
                verdict = _verdict(expression)
                if verdict.get(_VERDICT_CODE) == _DROP or _name(expression) in ("reject", "REJECT"):
                    return True
                target = verdict.get(_VERDICT_CHAIN, b"").rstrip(b"\0").decode(errors="replace")
                if target and target not in reached:
                    reached.append(target)
    return False


def _catch_all_rules(rules: _Rules) -> _Rules:
    """Returns the rules of a chain that apply to whatever the rules before them have not decided.

    These are the rules without a condition. The last rules also count if they test neither an address nor a port, as in
    ``-i eth0 -j DROP``.
    """
    end = len(rules)
    while end and not any(map(_tests_address_or_port, rules[end - 1])):
        end -= 1
    unconditional = [rule for rule in rules[:end] if all(_name(expression) in _ACTIONS for expression in rule)]
    return [*unconditional, *rules[end:]]


def _tests_address_or_port(expression: Expression) -> bool:
    if expression.name == "payload":  # a single byte is the protocol or the TCP flags
        return int.from_bytes(expression.attributes[_PAYLOAD_LENGTH], "big") > 1
    return expression.name == "match" and _name(expression) not in _BROAD_MATCHES


def _name(expression: Expression) -> str:
    """Returns the name of an nftables expression, or of the iptables match or target that it wraps."""
    if expression.name in ("match", "target"):
        return expression.attributes[_XT_NAME].rstrip(b"\0").decode(errors="replace")
    return expression.name


def _verdict(expression: Expression) -> dict[int, bytes]:
    if expression.name != "immediate":
        return {}
    return parse_attributes(parse_attributes(expression.attributes[_IMMEDIATE_DATA]).get(_DATA_VERDICT, b""))
