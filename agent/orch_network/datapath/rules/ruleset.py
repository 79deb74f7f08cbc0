"""The parts of a table, and the words of nft's language that depend on the address family."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from orch_network.addresses import Family, Subnet, format_address, short_digest
from orch_network.kernel.nftables import Chain, Hook
from orch_network.limits import TABLE

#: The standard priorities of chains. Older libraries know some of their names only for certain hooks.
RAW, MANGLE, DSTNAT, FILTER, SRCNAT = -300, -150, -100, 0, 100


@dataclass(frozen=True, slots=True)
class Rule:
    """A rule, with its purpose for the operator who lists it."""

    #: At most 100 characters, without double quotes.
    purpose: str
    text: str

    @property
    def comment(self) -> str:
        """The purpose and a digest of the text. The kernel keeps no text, so orch recognises the rule by this."""
        return f"{self.purpose} [{short_digest(self.text.encode(), 8)}]"


@dataclass(frozen=True, slots=True)
class ElementSet:
    """A set or map. An existing one is never replaced, so a set that needs another type needs another name."""

    name: str
    #: As in "type KEY", or "type KEY : VALUE" for a map.
    type: str
    purpose: str
    #: If set, rules add the elements, which expire after this time.
    timeout_s: int = 0


@dataclass(frozen=True, slots=True)
class Ruleset:
    """The desired chains, rules and sets of table ``orch``. A chain whose rules are None belongs to the operator."""

    chains: Mapping[Chain, Sequence[Rule] | None]
    sets: Sequence[ElementSet] = ()

    def text(self, family: Family) -> str:
        """Returns the table as a file for ``nft -f``."""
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
    """Returns the name of a family's tables and of its header."""
    return family.pick("ip", "ip6")


def address_type(family: Family) -> str:
    """Returns the type of a family's addresses in a set."""
    return family.pick("ipv4_addr", "ipv6_addr")


def reject_as_prohibited(family: Family) -> str:
    """Returns the statement that tells the sender that a firewall has refused its packet."""
    return f"reject with {family.pick('icmp', 'icmpv6')} type admin-prohibited"


def cidr(subnet: Subnet) -> str:
    """Formats a subnet, as in 10.0.1.0/24."""
    return f"{format_address(subnet.network)}/{subnet.prefix_length:d}"
