"""Typed access to a mapping in a stack file. Invalid values are reported and then treated as missing."""

import re
from collections.abc import Callable, Iterator
from typing import Final

from orch_compose.syntax.nodes import ListNode, MapNode, Mark, Node, ScalarNode, describe, is_null
from orch_compose.syntax.report import Cause, Report
from orch_model.x_orch_syntax import FALSE_WORDS, TRUE_WORDS
from orch_support.text import did_you_mean
from orch_support.units import MAX_INT64, parse_duration_ms, parse_nano_cpus, parse_size_bytes

_INTEGER = re.compile(r"[-+]?[0-9]+")


class MappingView:
    """A wrapper around a YAML mapping in a stack file, with typed getters that report invalid values.

    ``path`` is the mapping's attribute path, such as ``services.web``, and appears in messages. A getter returns None
    or an empty collection if its key is missing or null. If the value is invalid, the getter adds an error to
    ``report`` and treats the key as missing.
    """

    def __init__(self, node: Node | None, path: str, report: Report) -> None:
        if not isinstance(node, MapNode):
            node = MapNode({}, Mark("", 0) if node is None else node.mark)
        self.node: Final[MapNode] = node
        self.path: Final = path
        self.report: Final = report

    def __bool__(self) -> bool:
        """Returns whether the mapping has entries."""
        return bool(self.node.entries)

    def get(self, key: str) -> Node | None:
        """Returns the node at ``key``, or None if it is missing or null."""
        node = self.node.entries.get(key)
        return None if is_null(node) else node

    def has(self, key: str) -> bool:
        """Returns whether ``key`` has a value. An empty string, as left by an unset variable, does not count."""
        node = self.get(key)
        return bool(node.text) if isinstance(node, ScalarNode) else node is not None

    def where(self, key: str) -> str:
        """Returns the attribute path of `key` for messages, such as ``services.web.image``.

        An empty key gives the path of the mapping itself.
        """
        return f"{self.path}.{key}" if self.path and key else self.path or key

    def mark(self, key: str) -> Mark:
        """Returns the file and line of `key`, or those of the mapping if the key is missing."""
        return self.node.mark_of(key)

    def error(self, key: str, what: str, why: str = "", hint: str = "", *, cause: Cause | None = None) -> None:
        """Adds an error about `key` to the report, with the key's location. An empty key means the mapping itself."""
        node = self.node.entries.get(key)
        self.report.error(self.mark(key), self.where(key), what, why, hint, cause=cause, value=node)

    def pair(self, key: str, name: str) -> Node | None:
        """Returns the YAML node of the entry `name` in the labels or variables at `key`, or None if it is missing.

        If they are written as a mapping, this is the entry's value. In a list, it is the whole ``NAME=value`` item.
        """
        node = self.view(key).get(name)
        for item, _ in self.items(key):
            if isinstance(item, ScalarNode) and item.text.startswith(f"{name}="):
                node = item
        return node

    def pair_error(self, key: str, name: str, why: str) -> None:
        """Reports the entry `name` in the labels or variables at `key` as invalid, at that entry's line."""
        node = self.pair(key, name)
        mark = self.mark(key) if node is None else node.mark
        self.report.error(mark, self.where(key), f"{name} is not valid", why, value=node)

    def warn(self, key: str, what: str, why: str = "", hint: str = "", *, cause: Cause | None = None) -> None:
        """Adds a warning about `key` to the report, with the key's location. An empty key means the mapping itself."""
        self.report.warn(self.mark(key), self.where(key), what, why, hint, cause=cause)

    def view(self, key: str) -> MappingView:
        """Returns a view of the mapping at ``key``, which is empty if the key is missing."""
        node = self.get(key)
        return MappingView(node if node is not None else MapNode({}, self.mark(key)), self.where(key), self.report)

    def named(self, key: str) -> Iterator[tuple[str, MappingView]]:
        """Yields (name, view of its settings) for each entry at `key`, such as each of the ``services``.

        The entries may also be written as a list of names, in which case the views are empty.
        """
        node = self.get(key)
        if isinstance(node, ListNode):
            for index, item in enumerate(node.items):
                if isinstance(item, ScalarNode):
                    yield item.text, MappingView(MapNode({}, item.mark), f"{self.where(key)}[{index}]", self.report)
        elif isinstance(node, MapNode):
            for name, item in node.entries.items():
                child = item if isinstance(item, MapNode) else MapNode({}, node.mark_of(name))
                yield name, MappingView(child, f"{self.where(key)}.{name}", self.report)

    def items(self, key: str) -> Iterator[tuple[Node, str]]:
        """Yields (node, attribute path) for each item of the list at `key`. A scalar counts as a one-item list."""
        node = self.get(key)
        if isinstance(node, ListNode):
            for index, item in enumerate(node.items):
                yield item, f"{self.where(key)}[{index}]"
        elif isinstance(node, ScalarNode):
            yield node, self.where(key)

    # ---- single values -------------------------------------------------------------------------------

    def scalar(self, key: str) -> ScalarNode | None:
        """Returns the scalar node at `key`, or None if the value is missing, null, a list or a mapping."""
        node = self.get(key)
        return node if isinstance(node, ScalarNode) else None

    def text(self, key: str, *, empty: bool = False) -> str | None:
        """Returns the value at `key` as a string, with a number spelled as in the file. A Boolean is an error.

        An empty string counts as missing, and gives None, unless `empty` is true.
        """
        node = self.scalar(key)
        if node is None:
            return None
        if isinstance(node.value, bool):
            self.error(key, "expected a string", f"got {describe(node)}", f'write "{node.text}"')
            return None
        if node.text == "" and not empty:
            return None
        return node.text

    def parsed[T](self, key: str, parse: Callable[[str], T]) -> T | None:
        """Converts the string at `key` with `parse`, and returns the result, or None if it is missing or invalid.

        A ValueError from `parse` is reported as an error at the key.
        """
        text = self.text(key)
        try:
            return None if text is None else parse(text)
        except ValueError as error:
            self.error(key, f"{text!r} is not valid", str(error))
            return None

    def choice(self, key: str, words: tuple[str, ...], what: str = "") -> str | None:
        """Returns the value at `key` if it is one of `words`. Any other value is reported as an error, and gives None.

        `what` is appended to "is not valid" in the error message.
        """
        node = self.scalar(key)
        if node is None or not node.text:
            return None
        text = node.text if not isinstance(node.value, bool) else node.text.lower()
        if text in words:
            return text
        self.error(key, f"{text!r} is not valid{what}", f"known: {', '.join(words)}", did_you_mean(text, words))
        return None

    def integer(self, key: str, minimum: int = 0, maximum: int = MAX_INT64) -> int | None:
        """Returns the integer at `key`, which must be from `minimum` to `maximum`. Numeric strings are accepted."""
        node = self.scalar(key)
        if node is None:
            return None
        value = node.value
        if isinstance(value, str) and _INTEGER.fullmatch(value.strip()) and len(value) <= 20:
            value = int(value.strip())
        if isinstance(value, float) and value.is_integer() and abs(value) < 2**53:
            value = int(value)
        if isinstance(value, bool) or not isinstance(value, int):
            self.error(key, "expected an integer", f"got {describe(node)}")
            return None
        if not minimum <= value <= maximum:
            limits = f"at least {minimum}" if value < minimum else f"at most {maximum}"
            self.error(key, f"{value} is out of range", f"it must be {limits}")
            return None
        return value

    def octal(self, key: str) -> int | None:
        """Returns the file mode at `key`, which may be written as a YAML number or an octal string such as "0440"."""
        node = self.scalar(key)
        if node is None:
            return None
        value = node.value
        if isinstance(value, str):
            digits = value.removeprefix("0o")
            value = int(digits, 8) if re.fullmatch(r"[0-7]{1,6}", digits) else None
        if isinstance(value, bool) or not isinstance(value, int) or not 0 <= value <= 0o7777:
            self.error(
                key,
                f"{node.text!r} is not a valid file mode",
                "expected an octal number from 0 to 07777",
                'write "0440"',
            )
            return None
        return value

    def real(self, key: str, minimum: float, maximum: float) -> float | None:
        """Returns the number at `key` as a float. A value outside `minimum` to `maximum` is reported as an error."""
        node = self.scalar(key)
        if node is None:
            return None
        try:
            value = float(node.text) if not isinstance(node.value, bool) else None
        except ValueError:
            value = None
        if value is None or not minimum <= value <= maximum:
            self.error(key, f"{node.text!r} is not valid", f"expected a number from {minimum:g} to {maximum:g}")
            return None
        return value

    def boolean(self, key: str) -> bool | None:
        """Returns the Boolean at `key`. Strings such as ``"yes"`` are accepted because they may come from variables."""
        node = self.scalar(key)
        if node is None:
            return None
        if isinstance(node.value, bool):
            return node.value
        word = node.text.lower()
        if word in TRUE_WORDS or word in FALSE_WORDS:
            return word in TRUE_WORDS
        self.error(key, "expected true or false", f"got {describe(node)}")
        return None

    def duration_ms(self, key: str, minimum: int = 0, *, hint: str = "") -> int | None:
        """Returns the duration at `key`, such as ``1m30s``, in milliseconds. Less than `minimum` ms is an error."""
        return self._quantity(key, "expected a duration", parse_duration_ms, minimum, hint)

    def size_bytes(self, key: str, minimum: int = 0) -> int | None:
        """Returns the size at `key`, such as ``512m``, in bytes. Less than `minimum` bytes is an error."""
        return self._quantity(key, "expected a size", parse_size_bytes, minimum)

    def nano_cpus(self, key: str) -> int | None:
        """Returns the number of CPUs at `key`, such as ``0.5``, in billionths of a CPU."""
        if not self.has(key):
            return None
        return self._quantity(key, "expected a number of CPUs", parse_nano_cpus, 0)

    def _quantity(self, key: str, what: str, parse: Callable[[str], int], minimum: int, hint: str = "") -> int | None:
        node = self.scalar(key)
        if node is None:
            return None
        if isinstance(node.value, bool):
            self.error(key, what, f"got {describe(node)}")
            return None
        try:
            value = parse(node.text)
        except ValueError as error:
            self.error(key, f"{what}, got {node.text!r}", str(error), hint)
            return None
        if value < minimum:
            self.error(key, f"{node.text!r} is too small", f"the minimum is {minimum}")
            return None
        return value

    # ---- collections ---------------------------------------------------------------------------------

    def strings(self, key: str) -> list[str]:
        """Returns the list of strings at `key`, keeping duplicates. A scalar counts as a one-item list."""
        result = []
        for node, path in self.items(key):
            if not isinstance(node, ScalarNode) or isinstance(node.value, bool) or node.value is None:
                self.report.error(node.mark, path, "expected a string", f"got {describe(node)}", "put it in quotes")
            else:
                result.append(node.text)
        return result

    def each_parsed[T](self, key: str, parse: Callable[[str], T]) -> list[T]:
        """Converts the text of each item of the list at `key` with `parse`, and returns the results.

        Empty items are passed to `parse` too. An item for which it raises ValueError is reported and left out.
        """
        result = []
        for node, path in self.items(key):
            text = node.text if isinstance(node, ScalarNode) else ""
            try:
                result.append(parse(text))
            except ValueError as error:
                self.report.error(node.mark, path, f"{text!r} is not valid", str(error), value=node)
        return result

    def pairs_parsed[T](self, key: str, parse: Callable[[str, str], T]) -> list[T]:
        """Converts the name and the value of each entry of the mapping at `key` with `parse`, and returns the results.

        A missing value is passed as "". An entry for which `parse` raises ValueError is reported and left out.
        """
        result = []
        for name, value in self.label_pairs(key).items():
            try:
                result.append(parse(name, value))
            except ValueError as error:
                self.view(key).error(name, "the entry is not valid", str(error))
        return result

    def unique_strings(self, key: str) -> list[str]:
        """Returns the list of strings at `key`, in order, without duplicates or empty strings."""
        return list(dict.fromkeys(filter(None, self.strings(key))))

    def pairs(self, key: str) -> dict[str, str | None]:
        """Returns the names and values at `key`, which may be written as a mapping or as a list of ``NAME=value``.

        A name without a value maps to None.
        """
        node = self.get(key)
        result: dict[str, str | None] = {}
        if isinstance(node, MapNode):
            for name, item in node.entries.items():
                if name and isinstance(item, ScalarNode):
                    result[name] = None if item.value is None else _pair_text(item)
        elif isinstance(node, ListNode):
            for item, path in self.items(key):
                if not isinstance(item, ScalarNode) or not isinstance(item.value, str):
                    self.report.error(item.mark, path, "expected NAME=value", f"got {describe(item)}")
                    continue
                if not item.text:
                    continue
                name, equals, value = item.text.partition("=")
                if not name:
                    self.report.error(item.mark, path, "the name is missing", f"{item.text!r} begins with =")
                    continue
                result[name] = value if equals else None
        return result

    def label_pairs(self, key: str) -> dict[str, str]:
        """Returns the labels at `key`, written as a mapping or a list of ``NAME=value``. A bare name maps to ""."""
        return {name: value or "" for name, value in self.pairs(key).items()}


def _pair_text(node: ScalarNode) -> str:
    """Returns a variable or label value as written, except that booleans are lowercased."""
    return node.text.lower() if isinstance(node.value, bool) else node.text
