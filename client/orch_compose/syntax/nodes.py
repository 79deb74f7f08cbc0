"""The syntax tree of a stack file. Every node records its file and line."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple


class Mark(NamedTuple):
    """A source location. Line numbers start at 1."""

    file: str
    line: int

    def __str__(self) -> str:
        """Returns ``file:line``, which editors and terminals recognise."""
        return f"{self.file}:{self.line}"


@dataclass(slots=True)
class ScalarNode:
    """A scalar.

    ``value`` follows YAML 1.2. ``text`` is the original spelling, so that ``1.10`` can be read as a string.
    """

    value: str | int | float | bool | None
    text: str
    mark: Mark
    tag: str = ""
    #: The variables of the included project that the value comes from; None in the main project.
    scope: Mapping[str, str] | None = field(default=None, repr=False, compare=False)


@dataclass(slots=True)
class ListNode:
    """A sequence."""

    items: list[Node]
    mark: Mark
    tag: str = ""


@dataclass(slots=True)
class MapNode:
    """A mapping. ``key_marks`` holds the location of each key."""

    entries: dict[str, Node]
    mark: Mark
    key_marks: dict[str, Mark] = field(default_factory=dict)
    tag: str = ""
    #: The old names of renamed keys, by their new names, if the file has the old ones.
    written_as: Mapping[str, str] = field(default_factory=dict, compare=False)

    def mark_of(self, key: str) -> Mark:
        """Returns the location of ``key``, falling back to that of the mapping."""
        return self.key_marks.get(key, self.mark)


Node = ScalarNode | ListNode | MapNode


def is_null(node: Node | None) -> bool:
    """Returns whether the node is missing or null."""
    return node is None or (isinstance(node, ScalarNode) and node.value is None)


def describe(node: Node) -> str:
    """Describes a node for an error message: ``a list``, ``a mapping``, ``the number 3``."""
    if isinstance(node, ListNode):
        return "a list"
    if isinstance(node, MapNode):
        return "a mapping"
    if node.value is None:
        return "nothing"
    if isinstance(node.value, bool):
        return f"the boolean {node.text}"
    if isinstance(node.value, int | float):
        return f"the number {node.text}"
    return f"the string {node.text!r}"


def iter_scalars(node: Node) -> Iterator[ScalarNode]:
    """Yields every scalar in the tree."""
    if isinstance(node, ScalarNode):
        yield node
    elif isinstance(node, ListNode):
        for item in node.items:
            yield from iter_scalars(item)
    else:
        for item in node.entries.values():
            yield from iter_scalars(item)


def to_plain(node: Node) -> object:
    """Converts a tree to Python values. Numbers such as ``1.10`` and ``0440`` keep their spelling as strings."""
    if isinstance(node, ScalarNode):
        number = isinstance(node.value, int | float) and not isinstance(node.value, bool)
        return node.text if number and str(node.value) != node.text else node.value
    if isinstance(node, ListNode):
        return [to_plain(item) for item in node.items]
    return {key: to_plain(value) for key, value in node.entries.items()}
