"""Parses YAML into nodes with source locations, using YAML 1.2 rules for scalars.

PyYAML's composer (the C version if available) handles the syntax. This module interprets scalars, mappings and aliases
itself, because PyYAML follows YAML 1.1: ``22:22`` would be a base-60 number, ``no`` would be a boolean, and duplicate
keys would silently overwrite each other.
"""

import math
import re
from typing import TYPE_CHECKING, Final

import yaml

from orch_compose.syntax.budget import Budget, text_size
from orch_compose.syntax.nodes import ListNode, MapNode, Mark, Node, ScalarNode
from orch_compose.syntax.report import ComposeError, Problem, Report

if TYPE_CHECKING:
    from yaml.parser import Parser as _YamlParser

    _Base = _YamlParser
else:
    try:
        from yaml.cyaml import CParser as _Base
    # PyYAML was built without libyaml. Its Python parser gives the same nodes, but is ten times slower.
    except ImportError:
        from yaml.composer import Composer
        from yaml.parser import Parser
        from yaml.reader import Reader
        from yaml.scanner import Scanner

        class _Base(Reader, Scanner, Parser, Composer):
            def __init__(self, stream: str) -> None:
                Reader.__init__(self, stream)
                Scanner.__init__(self)
                Parser.__init__(self)
                Composer.__init__(self)


MAX_DEPTH: Final = 64
RESET: Final = "!reset"
OVERRIDE: Final = "!override"

_TOO_DEEP: Final = ("the file is nested too deeply", f"the limit is {MAX_DEPTH} levels", "flatten it")
#: The text that identifies libyaml's error for its own nesting limit, which has no exception type of its own.
_LIBYAML_TOO_DEEP: Final = "nesting depth"
_PLAIN: Final = "plain"
_QUOTED: Final = "quoted"
_CORE: Final = "tag:yaml.org,2002:"

_INTEGER = re.compile(r"[-+]?(?:0b_*[01][01_]*|0x_*[0-9a-fA-F][0-9a-fA-F_]*|0o_*[0-7][0-7_]*|[0-9][0-9_]*)")
_FLOAT = re.compile(r"[-+]?(?:\.[0-9]+|[0-9][0-9_]*(?:\.[0-9_]*)?)(?:[eE][-+]?[0-9]+)?")
_NOT_FINITE = re.compile(r"[-+]?\.(?:inf|Inf|INF)|\.(?:nan|NaN|NAN)")
_TRUE: Final = frozenset({"true", "True", "TRUE"})
_FALSE: Final = frozenset({"false", "False", "FALSE"})
_NULL: Final = frozenset({"", "~", "null", "Null", "NULL"})


class _Composer(_Base):
    """A PyYAML composer that tags each scalar only as plain or quoted, so that this module can decide its type."""

    def resolve(self, kind: type[yaml.Node], _value: object, implicit: object) -> str:
        """Returns the tag for a node without an explicit one: plain or quoted for a scalar, or "".

        PyYAML calls this.
        """
        if kind is yaml.ScalarNode:
            return _PLAIN if isinstance(implicit, tuple) and implicit[0] else _QUOTED
        return ""

    def descend_resolver(self, *_arguments: object) -> None:
        """Does nothing. PyYAML calls this hook for path resolvers, which this composer does not use."""

    def ascend_resolver(self) -> None:
        """Does nothing. PyYAML calls this hook for path resolvers, which this composer does not use."""


def resolve_scalar(text: str) -> str | int | float | bool | None:
    """Converts an unquoted YAML scalar to None, a Boolean, a number or a string, by the YAML 1.2 core schema.

    In addition, a number with a leading zero, such as ``0440``, is octal, as in Docker.
    """
    if text in _NULL:
        return None
    if text in _TRUE or text in _FALSE:
        return text in _TRUE
    if text[0] not in "0123456789+-.":
        return text
    if _INTEGER.fullmatch(text):
        return _resolve_integer(text)
    if _FLOAT.fullmatch(text):
        return float(text.replace("_", ""))
    return float(text.lower().replace(".", "")) if _NOT_FINITE.fullmatch(text) else text


def _resolve_integer(text: str) -> int | str:
    """Converts a YAML integer in decimal, octal, hexadecimal or binary notation to an int.

    The text is returned unchanged if it is invalid octal, such as ``089``, or has too many decimal digits for 64 bits.
    """
    digits = text.replace("_", "").lstrip("+-")
    sign = -1 if text[0] == "-" else 1
    if digits[:2] in ("0x", "0o", "0b"):
        return sign * int(digits, 0)
    if digits.startswith("0"):
        return text if "8" in digits or "9" in digits else sign * int(digits, 8)
    return sign * int(digits) if len(digits) <= 20 else text


def read_yaml(text: str, file: str, report: Report, budget: Budget | None = None) -> MapNode | None:
    """Parses the first YAML document in `text` into a tree whose nodes record `file` and their line.

    The document's size, with aliases expanded, counts towards the limit in `budget`.

    Returns:
        The top-level mapping, or None if the file has no usable mapping, in which case `report` says why.
    """
    try:
        _measure(text, file, budget or Budget())
        composer = _Composer(text)  # type: ignore[call-arg]
        root = composer.get_node() if composer.check_node() else None  # type: ignore[attr-defined]
        more = composer.check_node()  # type: ignore[attr-defined]
    except ComposeError as error:
        report.problems.extend(error.problems)
        return None
    except (yaml.YAMLError, RecursionError) as error:
        mark = getattr(error, "problem_mark", None)
        line = mark.line + 1 if mark is not None else 1
        why = getattr(error, "problem", None) or getattr(error, "reason", None) or "it is nested too deeply"
        # libyaml scans ahead, so its recent versions reach their own nesting limit before we reach ours.
        if _LIBYAML_TOO_DEEP in why:
            report.error(Mark(file, line), "", *_TOO_DEEP)
            return None
        column = f" in column {mark.column + 1}" if mark is not None else ""
        report.error(Mark(file, line), "", "this is not valid YAML", f"{why}{column}", _syntax_hint(text, line))
        return None
    if more:
        report.warn(Mark(file, 1), "", "the file contains several documents", "only the first is read")
    if root is None:
        report.error(Mark(file, 1), "", "the file is empty", "", "a stack file needs `services:`")
        return None
    node = _Builder(file, report).build(root, "", 0)
    if isinstance(node, MapNode):
        return node
    if not report.problems:
        report.error(Mark(file, 1), "", "the file is not a mapping", "", "expected top-level keys such as `services:`")
    return None


def _measure(text: str, file: str, budget: Budget) -> None:
    """Scans a YAML document before it is parsed, and raises `ComposeError` if it is too large or too deeply nested.

    The expanded size is added to `budget` without expanding any alias, which stops "billion laughs" attacks. The depth
    is limited because deep nesting would overflow the stack of the C composer.
    """
    # `sizes` has the expanded size of each anchored value. `parents` has (anchor, budget spent before it) for each list
    # or mapping that is still open.
    sizes: dict[str | None, int] = {}
    parents: list[tuple[str | None, int]] = []
    for event in iter(_Composer(text).get_event, None):  # type: ignore[call-arg]
        mark = Mark(file, event.start_mark.line + 1)
        if isinstance(event, yaml.ScalarEvent):
            sizes[event.anchor] = text_size(event.value)
            budget.spend(sizes[event.anchor], mark, "services")
        elif isinstance(event, yaml.AliasEvent):
            if any(anchor == event.anchor for anchor, _ in parents):
                raise ComposeError([Problem(mark, "", "an alias contains itself", "", f"remove *{event.anchor}")])
            budget.spend(sizes.get(event.anchor, 0), mark, "aliases")
        elif isinstance(event, yaml.CollectionStartEvent):
            parents.append((event.anchor, budget.spent))
            budget.spend(1, mark, "services")
            if len(parents) > MAX_DEPTH:
                raise ComposeError([Problem(mark, "", *_TOO_DEEP)])
        elif isinstance(event, yaml.CollectionEndEvent):
            anchor, start = parents.pop()
            sizes[anchor] = budget.spent - start
        elif isinstance(event, yaml.DocumentEndEvent):
            return


def _syntax_hint(text: str, line: int) -> str:
    lines = text.splitlines()
    if 0 < line <= len(lines) and re.match(r"\s*\t", lines[line - 1]):
        return "indent with spaces; YAML does not allow tabs"
    if 0 < line <= len(lines) and re.search(r"[\s\[,]\*\.", lines[line - 1]):
        return 'put quotes around a value that starts with *, as in "*.example.com"'
    return "check the indentation and quotes on this line and the previous one"


class _Builder:
    """A converter from PyYAML nodes to `Node` trees."""

    def __init__(self, file: str, report: Report) -> None:
        self._file = file
        self._report = report

    def build(self, node: yaml.Node, path: str, depth: int) -> Node:
        mark = Mark(self._file, node.start_mark.line + 1)
        if depth > MAX_DEPTH:
            self._report.error(mark, path, *_TOO_DEEP)
            return ScalarNode(None, "", mark)
        if node.tag == RESET:
            return ScalarNode(None, "", mark, RESET)  # The value after !reset is only a placeholder, and is ignored.
        tag = OVERRIDE if node.tag == OVERRIDE else ""
        if isinstance(node, yaml.ScalarNode):
            return self._scalar(node, path, mark, tag)
        self._check_tag(node, path, mark, ("seq", "map"))
        if isinstance(node, yaml.SequenceNode):
            items = [self.build(item, f"{path}[{index}]", depth + 1) for index, item in enumerate(node.value)]
            return ListNode([item for item in items if item.tag != RESET], mark, tag)
        return self._mapping(node, path, mark, depth, tag)

    def _check_tag(self, node: yaml.Node, path: str, mark: Mark, allowed: tuple[str, ...]) -> None:
        tag = node.tag
        if tag not in ("", "!", RESET, OVERRIDE) and tag.removeprefix(_CORE) not in allowed:
            self._report.warn(
                mark,
                path,
                f"the tag {tag} is unknown",
                "it is ignored",
                f"only {RESET} and {OVERRIDE} are supported",
            )

    def _scalar(self, node: yaml.ScalarNode, path: str, mark: Mark, tag: str) -> ScalarNode:
        text = node.value
        if node.tag == _PLAIN:
            value = resolve_scalar(text)
            if isinstance(value, float) and not math.isfinite(value):
                value = text
            return ScalarNode(value, text, mark)
        if node.tag in (_QUOTED, "!", _CORE + "str"):
            return ScalarNode(text, text, mark)
        if tag:
            return ScalarNode(resolve_scalar(text) if not node.style else text, text, mark, tag)
        self._check_tag(node, path, mark, ("int", "float", "bool", "null"))
        return ScalarNode(resolve_scalar(text), text, mark)

    def _mapping(self, node: yaml.Node, path: str, mark: Mark, depth: int, tag: str) -> MapNode:
        entries: dict[str, Node] = {}
        marks: dict[str, Mark] = {}
        merged: list[MapNode] = []
        merge_line = 0
        for key_node, value_node in node.value:
            key_mark = Mark(self._file, key_node.start_mark.line + 1)
            if not isinstance(key_node, yaml.ScalarNode):
                self._report.error(key_mark, path, "a key must be a string", "this one is a list or a mapping")
                continue
            key = key_node.value
            if key == "<<" and key_node.tag in (_PLAIN, _CORE + "merge"):
                if merge_line:
                    self._report.error(
                        key_mark, path, "<< appears twice", f"the first is on line {merge_line}", "write << : [*a, *b]"
                    )
                merge_line = key_mark.line
                merged.extend(self._merge_sources(value_node, path, depth))
                continue
            where = f"{path}.{key}" if path else key
            if key_node.tag == _PLAIN and not isinstance(resolve_scalar(key), str):
                self._report.error(
                    key_mark,
                    where,
                    "a key must be a string",
                    f"{key or 'nothing'} is read as another type",
                    f'write "{key}"',
                )
            if key in entries:
                first = marks[key].line
                self._report.error(
                    key_mark, where, "the key appears twice", f"the first is on line {first}", "remove one of them"
                )
                continue
            entries[key] = self.build(value_node, where, depth + 1)
            marks[key] = key_mark
        for source in merged:
            for key, value in source.entries.items():
                if key not in entries:
                    entries[key] = value
                    marks[key] = source.mark_of(key)
        return MapNode(entries, mark, marks, tag)

    def _merge_sources(self, node: yaml.Node, path: str, depth: int) -> list[MapNode]:
        """Returns the mappings that a YAML merge key (``<<``) refers to, in order. Earlier mappings take precedence."""
        built = self.build(node, f"{path}.<<", depth + 1)
        sources = built.items if isinstance(built, ListNode) else [built]
        result = [source for source in sources if isinstance(source, MapNode)]
        if len(result) != len(sources):
            self._report.error(built.mark, path, "<< needs a mapping or a list of mappings", "", "write << : *name")
        return result
