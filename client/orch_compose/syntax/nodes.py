"""The syntax tree of a stack file. Every node records its file and line."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple, override


class Mark(NamedTuple):
    """A location in a stack file or env file, for messages. Line numbers start at 1."""

    file: str
    line: int

    @override
    def __str__(self) -> str:
        """Returns ``file:line``, which editors and terminals recognise."""
        return f"{self.file}:{self.line}"


@dataclass(slots=True)
class ScalarNode:
    """A scalar in a parsed YAML file: a string, number, Boolean or null.

    ``value`` is typed by the rules of YAML 1.2. ``text`` is the original spelling, so that ``1.10`` can be read as a
    string. ``tag`` is ``!reset``, ``!override`` or "".
    """

    value: str | int | float | bool | None
    text: str
    mark: Mark
    tag: str = ""
    #: The variables of the included project that the value comes from, or None for a value of the main project.
    scope: Mapping[str, str] | None = field(default=None, repr=False, compare=False)
    #: Whether the value had a relative path, which was made absolute because it is in an included or extended file.
    was_relative: bool = field(default=False, compare=False)

    @property
    def is_relative_path(self) -> bool:
        """Whether the value, read as a path, was written relative to its file."""
        return self.was_relative or not self.text.startswith(("/", "~"))


@dataclass(slots=True)
class ListNode:
    """A list in a parsed YAML file, with its source location and its merge tag, such as ``!override``."""

    items: list[Node]
    mark: Mark
    tag: str = ""


@dataclass(slots=True)
class MapNode:
    """A mapping in a parsed YAML file. ``mark`` is its source location, and ``key_marks`` has that of each key."""

    entries: dict[str, Node]
    mark: Mark
    key_marks: dict[str, Mark] = field(default_factory=dict)
    tag: str = ""

    def mark_of(self, key: str) -> Mark:
        """Returns the location of ``key``, falling back to that of the mapping."""
        return self.key_marks.get(key, self.mark)


type Node = ScalarNode | ListNode | MapNode


def is_null(node: Node | None) -> bool:
    """Returns whether the node is missing or null."""
    return node is None or (isinstance(node, ScalarNode) and node.value is None)


def describe(node: Node) -> str:
    """Returns a phrase that describes a YAML value in an error message, such as ``a list`` or ``the number 3``."""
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
    """Converts a YAML tree to plain Python dicts, lists and scalars.

    A number whose spelling would be lost, such as ``1.10`` or ``0440``, is returned as a string.
    """
    if isinstance(node, ScalarNode):
        number = isinstance(node.value, int | float) and not isinstance(node.value, bool)
        return node.text if number and str(node.value) != node.text else node.value
    if isinstance(node, ListNode):
        return [to_plain(item) for item in node.items]
    return {key: to_plain(value) for key, value in node.entries.items()}
