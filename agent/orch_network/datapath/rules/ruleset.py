"""Describes an nftables table as rules, sets and chains, and renders it as text in nft's language.

The module also provides the nft keywords that differ between IPv4 and IPv6.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from orch_network.addresses import Family, Subnet, format_address, short_digest
from orch_network.kernel.nftables import Chain, Hook
from orch_network.limits import TABLE

#: The standard priorities of chains, as numbers. Older versions of libnftables accept some of their names only for
#: certain hooks.
RAW, MANGLE, DSTNAT, FILTER, SRCNAT = -300, -150, -100, 0, 100


@dataclass(frozen=True, slots=True)
class Rule:
    """An nftables rule as text, with a description of its purpose for operators who list the rules."""

    #: Why the rule exists, for its comment. At most 100 characters, without double quotes.
    purpose: str
    text: str

    @property
    def comment(self) -> str:
        """The rule's nftables comment, which consists of its purpose and a hash of its text.

        The kernel does not store a rule's text, so orch compares comments to tell whether a rule is up to date.
        """
        return f"{self.purpose} [{short_digest(self.text.encode(), 8)}]"


@dataclass(frozen=True, slots=True)
class ElementSet:
    """The declaration of a named nftables set or map.

    A repair never replaces an existing set, so a set whose type changes must also get a new name.
    """

    name: str
    #: The declaration of the type, as in "type KEY", or "type KEY : VALUE" for a map.
    type: str
    purpose: str
    #: If not 0, the set is dynamic: rules add its elements, which expire after this many seconds.
    timeout_s: int = 0


@dataclass(frozen=True, slots=True)
class Ruleset:
    """The desired chains, rules and sets of the nftables table ``orch``.

    A chain whose rules are None belongs to the operator: orch creates the chain, but leaves its rules alone.
    """

    chains: Mapping[Chain, Sequence[Rule] | None]
    sets: Sequence[ElementSet] = ()

    def text(self, family: Family) -> str:
        """Renders the whole table in nft's language, in the form that ``nft -f`` loads."""
        blocks = [_set_block(element_set) for element_set in self.sets]
        blocks += [_chain_block(chain, rules or ()) for chain, rules in self.chains.items()]
        return _block(f"table {ip_keyword(family)} {TABLE}", blocks)


def _set_block(element_set: ElementSet) -> str:
    kind = "map" if ":" in element_set.type else "set"
    lines = [element_set.type, f'comment "{element_set.purpose}"']
    if element_set.timeout_s:
        lines += ["flags dynamic,timeout", f"timeout {element_set.timeout_s}s"]
    return _block(f"{kind} {element_set.name}", lines)


def _chain_block(chain: Chain, rules: Sequence[Rule]) -> str:
    lines = []
    if chain.hook is not None:
        hook = Hook(chain.hook).name.lower()
        lines.append(f"type {chain.kind} hook {hook} priority {chain.priority}; policy accept;")
    lines += [f'{rule.text} comment "{rule.comment}"' for rule in rules]
    return _block(f"chain {chain.name}", lines)


def _block(heading: str, lines: Sequence[str]) -> str:
    return "\n".join([heading + " {", *lines, "}"])


def ip_keyword(family: Family) -> str:
    """Returns nft's keyword for an address family, "ip" or "ip6", as used for tables and header matches."""
    return family.pick("ip", "ip6")


def address_type(family: Family) -> str:
    """Returns nft's data type for a family's addresses, "ipv4_addr" or "ipv6_addr", for declaring sets."""
    return family.pick("ipv4_addr", "ipv6_addr")


def reject_as_prohibited(family: Family) -> str:
    """Returns the nft statement that rejects a packet with the ICMP error "administratively prohibited"."""
    return f"reject with {family.pick('icmp', 'icmpv6')} type admin-prohibited"


def cidr(subnet: Subnet) -> str:
    """Formats a subnet in CIDR notation, as in 10.0.1.0/24."""
    return f"{format_address(subnet.network)}/{subnet.prefix_length:d}"
