"""Interpolates variables: ``$NAME``, ``${NAME}``, ``${NAME:-default}`` and Compose's other forms.

Interpolation runs after YAML parsing and before merging. It applies to all values, but never to keys. Expressions may
be nested (``${A:-${B:-c}}``). ``$$`` is a literal dollar sign, as is a ``$`` that is not followed by a name.
"""

from collections import ChainMap
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from orch_compose.syntax.encoding import valid_text
from orch_compose.syntax.nodes import ListNode, MapNode, Node, ScalarNode
from orch_compose.syntax.report import Cause, Origin, Report
from orch_model.stored_variables import VARIABLE_NAME

MAX_NESTING: Final = 16
MAX_TEXT: Final = 1024 * 1024

_OPERATORS: Final = (":-", ":?", ":+", "-", "?", "+")


class InterpolationError(Exception):
    """Raised when a variable expression such as ``${NAME:-default}`` is malformed or cannot be interpolated."""

    def __init__(self, what: str, why: str = "", hint: str = "") -> None:
        super().__init__(what)
        self.what = what
        self.why = why
        self.hint = hint


class RequiredVariableError(InterpolationError):
    """Raised when the required variable in ``${NAME:?message}`` or ``${NAME?message}`` has no value."""


@dataclass(slots=True)
class Variables:
    """The variables available for an interpolation, with a record of the names that it looked up.

    ``unset`` collects the names that were used without a default and had no value. If ``enforce`` is false, a missing
    required variable (``${NAME:?message}``) is not an error.
    """

    values: Mapping[str, str]
    unset: list[str] = field(default_factory=list)
    enforce: bool = True
    #: The names that were looked up.
    used: set[str] = field(default_factory=set)


def layered(*layers: Mapping[str, str]) -> Mapping[str, str]:
    """Returns a view of several sets of variables, in which the first that has a name provides its value.

    Unlike a merged copy, the view looks up only the names that are asked for, which `inputs.Inputs` relies on.
    """
    return ChainMap(*layers)  # type: ignore[arg-type]  # It is never written to.


def substitute(text: str, variables: Variables) -> str:
    """Returns ``text`` with its variables interpolated.

    Raises:
        InterpolationError: The syntax is invalid, or a required variable has no value.
    """
    if "$" not in text:
        return text
    result, end = _expand(text, 0, variables, 0, nested=False)
    assert end == len(text)
    return result


def _expand(text: str, start: int, variables: Variables, depth: int, *, nested: bool) -> tuple[str, int]:
    """Interpolates the variables in `text` from the offset `start`, and returns (result, offset where it stopped).

    It stops at the end of the text or, if `nested`, at the ``}`` that closes the enclosing expression.
    """
    if depth > MAX_NESTING:
        raise InterpolationError("variables are nested too deeply", f"more than {MAX_NESTING} levels")
    parts: list[str] = []
    position = start
    open_braces = length = 0
    while position < len(text):
        character = text[position]
        if nested and character == "}":
            # A default value may contain balanced braces, such as JSON or the placeholder {{.Node.ID}}.
            if not open_braces or text.find("}", position + 1) < 0:
                return "".join(parts), position
            open_braces -= 1
        if character == "{":
            open_braces += 1
        if character != "$":
            parts.append(character)
            position += 1
            continue
        following = text[position + 1 : position + 2]
        if following == "$":
            parts.append("$")
            position += 2
        elif following == "{":
            value, position = _braced(text, position + 2, variables, depth)
            parts.append(value)
        elif match := VARIABLE_NAME.match(text, position + 1):
            parts.append(_value(match.group(), variables))
            position = match.end()
        else:
            parts.append("$")
            position += 1
        length += len(parts[-1])
        if length > MAX_TEXT:
            raise InterpolationError("the text is too long once variables are replaced")
    if nested:
        raise InterpolationError(
            f"a closing brace is missing in {text!r}", "", "close ${ with }, or write $$ for a dollar sign"
        )
    return "".join(parts), position


def _value(name: str, variables: Variables) -> str:
    variables.used.add(name)
    value = variables.values.get(name)
    if value is None:
        if name not in variables.unset:
            variables.unset.append(name)
        return ""
    return value


def _braced(text: str, start: int, variables: Variables, depth: int) -> tuple[str, int]:
    """Evaluates a ``${...}`` expression whose name begins at `start`. Returns (value, offset after the ``}``)."""
    match = VARIABLE_NAME.match(text, start)
    shown = text[start - 2 : start + 30]
    if match is None:
        raise InterpolationError(
            f"{shown!r} has no valid variable name",
            "names consist of letters, digits and _",
            "write $$ for a dollar sign",
        )
    name = match.group()
    position = match.end()
    if text[position : position + 1] == "}":
        return _value(name, variables), position + 1
    operator = next((item for item in _OPERATORS if text.startswith(item, position)), None)
    if operator is None:
        why = "known forms: ${V}, ${V:-default}, ${V-default}, ${V:?message}, ${V?message}, ${V:+other}, ${V+other}"
        raise InterpolationError(f"{shown!r} is not a valid expression", why, "write $$ for a dollar sign")
    # The text after the operator is parsed even if it is not used, but then it must not warn about or fail on its
    # variables. `scratch` absorbs those lookups.
    scratch = Variables(variables.values, enforce=False)
    variables.used.add(name)
    value = variables.values.get(name)
    missing = value is None or (operator[0] == ":" and value == "")
    used = not missing if operator[-1] == "+" else missing
    argument, end = _expand(text, position + len(operator), variables if used else scratch, depth + 1, nested=True)
    if operator[-1] == "-":
        return (argument if missing else value or ""), end + 1
    if operator[-1] == "+":
        return ("" if missing else argument), end + 1
    if missing and variables.enforce:
        state = "is not set" if value is None else "is empty"
        raise RequiredVariableError(
            f"the variable {name} {state}",
            argument or "the file requires it",
            f"set it in the environment or in .env, or store it with `orch env set STACK {name}=…`",
        )
    return value or "", end + 1


def interpolate(node: Node, values: Mapping[str, str], path: str, report: Report, warned: set[str]) -> Node:
    """Returns a copy of a YAML tree with the variables in all values replaced from `values`.

    Invalid expressions are added to `report` as errors. An unset variable causes one warning, and is then added to
    `warned` so that the warning is not repeated. `path` is the attribute path of `node`.
    """
    if isinstance(node, ScalarNode):
        return _interpolate_scalar(node, values, path, report, warned)
    if isinstance(node, ListNode):
        items = [interpolate(item, values, f"{path}[{index}]", report, warned) for index, item in enumerate(node.items)]
        return ListNode(items, node.mark, node.tag)
    entries = {
        key: interpolate(value, values, f"{path}.{key}" if path else key, report, warned)
        for key, value in node.entries.items()
    }
    return MapNode(entries, node.mark, node.key_marks, node.tag)


def _interpolate_scalar(
    node: ScalarNode, values: Mapping[str, str], path: str, report: Report, warned: set[str]
) -> ScalarNode:
    if not isinstance(node.value, str) or "$" not in node.value:
        return node
    variables = Variables(values)
    try:
        text = valid_text(substitute(node.value, variables), node.mark, path, report)
    except InterpolationError as error:
        cause = Cause.UNSET_VARIABLE if isinstance(error, RequiredVariableError) else None
        report.error(node.mark, path, error.what, error.why, error.hint, cause=cause)
        return ScalarNode(node.value, node.text, node.mark, node.tag)
    for name in variables.unset:
        if name not in warned:
            warned.add(name)
            report.warn(
                node.mark,
                path,
                f"the variable {name} is not set",
                "using an empty string",
                f"set it, or write ${{{name}:-default}}",
                cause=Cause.UNSET_VARIABLE,
            )
    report.origins.setdefault(node.mark, []).append(Origin(path, text, _origin_note(variables)))
    return ScalarNode(text, text, node.mark, node.tag)


def _origin_note(variables: Variables) -> str:
    empty = sorted(name for name in variables.used if not variables.values.get(name))
    filled = sorted(variables.used.difference(empty))
    notes = [f"the variable {name} is not set or is empty" for name in empty]
    if filled:
        notes.append(f"the value comes from {', '.join(f'${name}' for name in filled)}")
    return "; ".join(notes)
