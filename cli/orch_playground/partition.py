"""Parses partition expressions and applies them as nftables rules in the switch."""

from collections.abc import Sequence
from itertools import permutations, product
from typing import Final

from orch import InvalidArgument
from orch_playground import tools
from orch_playground.delay_line import tap_name
from orch_playground.layout import Layout

#: The (source, destination) hostname pairs whose traffic is dropped.
type Cuts = frozenset[tuple[str, str]]

_TABLE: Final = "faults"
_USAGE: Final = (
    "use 'node-1,node-2|node-3' to separate groups, 'node-1>node-2' to block one direction, or 'node-3' to "
    "isolate a node"
)

# The bridge drops frames silently, even on established connections, as if a cable had been pulled. Traffic between the
# host and a node is unaffected.
RULES: Final = f"""\
table bridge {_TABLE} {{
  set cut {{
    type ifname . ifname
  }}
  chain forward {{
    type filter hook forward priority 0; policy accept;
    iifname . oifname @cut drop
  }}
}}
"""


def parse(layout: Layout, expressions: Sequence[str]) -> Cuts:
    """Parses partition expressions, and returns the (source, target) hostname pairs whose traffic they block.

    - ``A,B|C`` blocks traffic between the groups. Other nodes keep their links.
    - ``A,B>C`` blocks traffic from A and B to C only.
    - ``A,B`` isolates the group from all other nodes.

    Raises:
        InvalidArgument: An expression is invalid.
        NotFound: A node is unknown.
    """
    cuts: set[tuple[str, str]] = set()
    for expression in expressions:
        if ">" in expression:
            sides = [_group(layout, side, expression) for side in expression.split(">")]
            if len(sides) != 2:
                raise InvalidArgument(f"invalid partition {expression!r}", "it has more than one arrow", _USAGE)
            _refuse_overlap(sides, expression)
            cuts.update(product(sides[0], sides[1]))
            continue
        groups = [_group(layout, group, expression) for group in expression.split("|")]
        _refuse_overlap(groups, expression)
        if len(groups) == 1:
            groups.append([node.hostname for node in layout.hosts if node.hostname not in groups[0]])
        for sources, targets in permutations(groups, 2):
            cuts.update(product(sources, targets))
    if not cuts:
        raise InvalidArgument("nothing to partition", f"{' '.join(expressions)!r} does not separate any nodes", _USAGE)
    return frozenset(cuts)


def _group(layout: Layout, text: str, expression: str) -> list[str]:
    names = [name.strip() for name in text.split(",")]
    if "" in names:
        raise InvalidArgument(f"invalid partition {expression!r}", "a node's name is missing", _USAGE)
    return [layout.node(name).hostname for name in names]


def _refuse_overlap(groups: Sequence[Sequence[str]], expression: str) -> None:
    names = [name for group in groups for name in group]
    duplicates = sorted({name for name in names if names.count(name) > 1})
    if duplicates:
        raise InvalidArgument(f"invalid partition {expression!r}", f"{', '.join(duplicates)} appears twice", _USAGE)


def apply(layout: Layout, cuts: Cuts) -> None:
    """Atomically replaces a playground's network partition, so that only the traffic in `cuts` is dropped.

    Raises:
        OrchError: The kernel rejected the rules.
    """
    text = f"flush set bridge {_TABLE} cut\n"
    if cuts:
        # A node's frames arrive on its own port, or on its TAP device if they are delayed.
        pairs: list[tuple[str, str]] = []
        for source, target in sorted(cuts):
            pairs += product((source, tap_name(source)), (target, tap_name(target)))
        elements = ", ".join(f'"{source}" . "{target}"' for source, target in pairs)
        text += f"add element bridge {_TABLE} cut {{ {elements} }}\n"
    tools.inside(layout.switch_path, "nft", "-f", "-", stdin=text)


def describe(cuts: Cuts, hostname: str) -> str:
    """Returns a description of how a node is partitioned, such as "cut off from node-2", or "" if it is not."""
    both = sorted(target for source, target in cuts if source == hostname and (target, hostname) in cuts)
    inbound = sorted(source for source, target in cuts if target == hostname and (hostname, source) not in cuts)
    outbound = sorted(target for source, target in cuts if source == hostname and (target, hostname) not in cuts)
    parts = (("cut off from", both), ("cannot send to", outbound), ("cannot receive from", inbound))
    return "; ".join(f"{words} {', '.join(names)}" for words, names in parts if names)
