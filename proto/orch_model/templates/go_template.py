"""The part of Go's ``text/template`` that Swarm stacks use.

Supported: fields, string literals, ``index .Service.Labels``, ``if``, ``else if``, ``else``, ``eq``, ``ne``, ``and``,
``or``, ``not``, parentheses, pipes, comments and trim markers. There are no loops, so rendering takes linear time.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from typing import Final

#: Takes a kind ("fact", "label" or the name of a function) and a name, and returns the value.
Lookup = Callable[[str, str], str]
_Value = str | bool

_TOKEN: Final = re.compile(r""""(?:[^"\\]|\\.)*"?|`[^`]*`|[\w.]+|\S""")
_LABELS: Final = ".Service.Labels"
#: The limit per action. Relying on Python's recursion limit would make the result depend on the caller.
_PARENTHESES_MAX: Final = 64


class TemplateError(ValueError):
    """An action is invalid or unsupported. The message is the action's text."""


@dataclass(frozen=True, slots=True)
class Templates:
    """Renders templates that may use the given names."""

    #: The fields, without their leading dot.
    facts: Collection[str]
    #: Further functions. Each takes one string.
    functions: Collection[str] = ()

    def render(self, text: str, lookup: Lookup) -> str:
        """Renders ``text``. Branches that are not taken are checked, but look nothing up.

        Raises:
            TemplateError: an action is invalid or unsupported. This never depends on the values.
        """
        output = []
        active = True
        # For each open `if`: whether the text around it is active, and whether it still has to choose a branch.
        blocks: list[tuple[bool, bool]] = []
        for literal, action in _split(text):
            output.append(literal * active)
            try:
                match _TOKEN.findall(action):
                    case []:
                        pass
                    case ["if", *condition]:
                        outer, active = active, bool(self._evaluate(condition, lookup, active=active))
                        blocks.append((outer, outer and not active))
                    case ["else", "if", *condition] if blocks:
                        outer, undecided = blocks[-1]
                        active = bool(self._evaluate(condition, lookup, active=undecided))
                        blocks[-1] = (outer, undecided and not active)
                    case ["else"] if blocks:
                        outer, active = blocks[-1]
                        blocks[-1] = (outer, False)
                    case ["end"] if blocks:
                        active, _ = blocks.pop()
                    case tokens:
                        value = self._evaluate(tokens, lookup, active=active)
                        output.append(value if isinstance(value, str) else str(value).lower())
            except (TemplateError, json.JSONDecodeError):
                raise TemplateError("{{" + action[:100] + "}}") from None
        if blocks:
            raise TemplateError("{{if}} without {{end}}")
        return "".join(output)

    def _evaluate(self, tokens: list[str], lookup: Lookup, *, active: bool) -> _Value:
        if tokens.count("(") > _PARENTHESES_MAX:
            raise TemplateError
        rest = [")", *reversed(tokens)]
        value = self._pipeline(rest, lookup if active else lambda _kind, _name: "")
        if rest:
            raise TemplateError
        return value if active else ""

    def _pipeline(self, rest: list[str], lookup: Lookup) -> _Value:
        """Consumes tokens from the end of ``rest``, up to and including the closing parenthesis."""
        piped: list[_Value] = []
        while rest and rest[-1] not in ("|", ")"):
            function = rest.pop() if rest[-1].isalpha() else ""
            if function == "index" and rest.pop() != _LABELS:
                break
            arguments = []
            while rest and rest[-1] not in ("|", ")"):
                arguments.append(self._operand(rest, lookup))
            piped = [self._call(function, arguments + piped, lookup)]
            if rest and rest.pop() == ")":
                return piped[0]
        raise TemplateError

    def _operand(self, rest: list[str], lookup: Lookup) -> _Value:
        token = rest.pop()
        if token[0] == "(":
            return self._pipeline(rest, lookup)
        if token[0] == '"':
            return str(json.loads(token)).encode(errors="replace").decode()
        if token[0] == "`" and len(token) > 1:
            return token[1:-1]
        if token[0] == "." and token[1:] in self.facts:
            return lookup("fact", token[1:])
        if token.startswith(f"{_LABELS}."):
            return lookup("label", token.removeprefix(f"{_LABELS}."))
        raise TemplateError

    def _call(self, function: str, arguments: list[_Value], lookup: Lookup) -> _Value:
        count = len(arguments)
        if count == 1 and (function == "index" or function in self.functions):
            return lookup("label" if function == "index" else function, str(arguments[0]))
        if count == 1 and function in ("", "not"):
            return not arguments[0] if function else arguments[0]
        if count >= 2 and function == "eq":
            return arguments[0] in arguments[1:]
        if count == 2 and function == "ne":
            return arguments[0] != arguments[1]
        if count and function in ("and", "or"):
            return next((value for value in arguments if bool(value) == (function == "or")), arguments[-1])
        raise TemplateError


def _split(text: str) -> Iterator[tuple[str, str]]:
    """Yields each piece of literal text with the action after it, which is empty for comments and at the end."""
    position = 0
    while (start := text.find("{{", position)) >= 0 and (end := text.find("}}", start)) >= 0:
        literal, action, position = text[position:start], text[start + 2 : end], end + 2
        if action.startswith("-") and action[1:2].isspace():
            literal, action = literal.rstrip(), action[2:]
        if action.endswith("-") and action[-2:-1].isspace():
            action = action[:-2]
            while text[position : position + 1].isspace():
                position += 1
        yield literal, "" if action.startswith("/*") and action.endswith("*/") else action
    yield text[position:], ""
