"""Limits the size that a stack's files can expand to while they are loaded.

YAML aliases, port ranges, ``extends`` and ``include`` can all turn a small input into a huge one.
"""

from typing import Final

from orch_compose.syntax.nodes import ListNode, Mark, Node, ScalarNode
from orch_compose.syntax.report import ComposeError, Problem
from orch_proto import defaults

_CHARACTERS_PER_VALUE: Final = 32


def text_size(text: str) -> int:
    """Returns how many values a scalar counts as towards the stack's size limit: 1, plus 1 per 32 characters."""
    return 1 + len(text) // _CHARACTERS_PER_VALUE


def node_size(node: Node) -> int:
    """Returns how many values a YAML tree counts as towards the stack's size limit. A long string counts as several."""
    if isinstance(node, ScalarNode):
        return text_size(node.text)
    return 1 + sum(map(node_size, node.items if isinstance(node, ListNode) else node.entries.values()))


class Budget:
    """A counter of the values that a stack's files expand to, which aborts loading once they exceed the limit."""

    def __init__(self) -> None:
        self.spent = 0

    def spend(self, values: int, mark: Mark, cause: str) -> None:
        """Adds `values` to the count of the stack's expanded size, and raises an error if it exceeds the limit.

        The error points to `mark`, and blames `cause`, a plural noun such as "aliases".

        Raises:
            ComposeError: The stack has more than ``defaults.STACK_VALUES`` values.
        """
        self.spent += values
        if self.spent > defaults.STACK_VALUES:
            why = f"with its {cause} it has more than {defaults.STACK_VALUES} values"
            hint = f"use fewer {cause}, or split the stack"
            raise ComposeError([Problem(mark, "", "the stack is too large once it is expanded", why, hint)])
