"""Limits the cost of loading. Aliases, port ranges, ``extends`` and ``include`` can all amplify a small input."""

from __future__ import annotations

from typing import Final

from orch_compose.syntax.nodes import ListNode, Mark, Node, ScalarNode
from orch_compose.syntax.report import ComposeError, Problem
from orch_proto import defaults

_CHARACTERS_PER_VALUE: Final = 32


def text_size(text: str) -> int:
    """Returns the cost of a scalar in values. A long string counts as several."""
    return 1 + len(text) // _CHARACTERS_PER_VALUE


def node_size(node: Node) -> int:
    """Returns the number of values in a tree."""
    if isinstance(node, ScalarNode):
        return text_size(node.text)
    return 1 + sum(map(node_size, node.items if isinstance(node, ListNode) else node.entries.values()))


class Budget:
    """Counts the values that one stack expands to."""

    def __init__(self) -> None:
        self.spent = 0

    def spend(self, values: int, mark: Mark, cause: str) -> None:
        """Counts values that ``cause`` adds at ``mark``.

        Raises:
            ComposeError: The stack is over the limit.
        """
        self.spent += values
        if self.spent > defaults.STACK_VALUES:
            why = f"with its {cause} it has more than {defaults.STACK_VALUES} values"
            hint = f"use fewer {cause}, or split the stack"
            raise ComposeError([Problem(mark, "", "the stack is too large once it is expanded", why, hint)])
