"""Renders parsed Go templates over JSON values."""

from collections import ChainMap
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

from orch_model.templates.syntax import FieldPath, Operand, Pipeline, TemplateAction, TemplateBody, TemplateError

type Functions = Mapping[str, Callable[..., Any]]
#: The variables by name, including the dot.
type _Scope = ChainMap[str, Any]


def _and(*values: Any) -> Any:
    """Implements Go's template function ``and``: returns the first empty value, or else the last value."""
    for value in values:
        if not value:
            return value
    return values[-1]


def _or(*values: Any) -> Any:
    """Implements Go's template function ``or``: returns the first non-empty value, or else the last value."""
    for value in values:
        if value:
            return value
    return values[-1]


LOGIC: Final[Functions] = {
    "": lambda value: value,
    "not": lambda value: not value,
    "eq": lambda value, first, *others: value in (first, *others),
    "ne": lambda left, right: left != right,
    "and": _and,
    "or": _or,
}


def go_text(value: object) -> str:
    """Formats a JSON value as Go's templates print it, such as ``[a b]``, ``map[k:v]`` or ``<no value>``."""
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, list):
        return f"[{' '.join(map(go_text, value))}]"
    if isinstance(value, dict):
        return f"map[{' '.join(f'{key}:{go_text(value[key])}' for key in sorted(value))}]"
    if isinstance(value, float):
        return str(value).removesuffix(".0")
    return "<no value>" if value is None else str(value)


class TemplateRenderer:
    """Renders parsed Go templates, with a given set of template functions.

    `follow` resolves field access such as ``.A.B``: it takes a value and the field names, and returns the selected
    value.
    """

    def __init__(self, functions: Functions, follow: Callable[[Any, list[str]], Any]) -> None:
        self._functions = functions
        self._follow = follow

    def render(self, body: TemplateBody, data: object) -> str:
        """Renders a template with the dot set to `data`.

        Raises:
            TemplateError: an action does not fit the data.
        """
        return "".join(self._body(body, ChainMap({".": data, "$": data})))

    def _body(self, body: TemplateBody, scope: _Scope) -> Iterator[str]:
        for part in body:
            if isinstance(part, str):
                yield part
            elif isinstance(part, list):
                yield from self._block(part, scope.new_child())
            elif part.variables:
                self._action(part, scope)  # An assignment prints nothing.
            else:
                yield go_text(self._action(part, scope))

    def _block(self, branches: list[TemplateAction], scope: _Scope) -> Iterator[str]:
        """Renders an ``if``, ``with`` or ``range`` block: its first branch with a non-empty value, or its ``else``."""
        for branch in branches:
            value = True if branch.keyword == "else" else self._action(branch, scope)
            if not value:
                continue
            if branch.keyword == "range":
                yield from self._range(branch, value, scope)
            elif branch.keyword == "with":
                yield from self._body(branch.body, scope.new_child({".": value}))
            else:
                yield from self._body(branch.body, scope)
            return

    def _range(self, branch: TemplateAction, value: object, scope: _Scope) -> Iterator[str]:
        if not isinstance(value, dict | list):
            raise TemplateError(branch.source, "range needs a list or a map")
        entries = sorted(value.items()) if isinstance(value, dict) else enumerate(value)
        for key, item in entries:
            # With one variable, it gets the item. With two, the first gets the key and the second the item.
            variables = dict(zip(reversed(branch.variables), (item, key), strict=False))
            yield from self._body(branch.body, scope.new_child({".": item, **variables}))

    def _action(self, action: TemplateAction, scope: _Scope) -> Any:
        try:
            value = self._pipeline(action.pipeline, scope)
            for name in action.variables:
                variables = scope if action.declares else _owner(scope, name)
                variables[name] = value
        except (ValueError, IndexError) as error:
            raise TemplateError(action.source, str(error)) from None
        except TypeError, AttributeError:
            raise TemplateError(action.source, "wrong number or type of arguments") from None
        return value

    def _pipeline(self, pipeline: Pipeline, scope: _Scope) -> Any:
        piped: list[Any] = []
        for name, operands in pipeline:
            arguments = []
            for operand in operands:
                value = self._operand(operand, scope)
                arguments.append(value)
                is_decided = (name == "or" and value) or (name == "and" and not value)
                if is_decided:
                    break  # As in Go, the other operands are not evaluated, and so cannot fail.
            piped = [self._functions[name](*arguments, *piped)]
        return piped[0]

    def _operand(self, operand: Operand, scope: _Scope) -> Any:
        if not isinstance(operand, FieldPath):
            return operand
        start, names = operand
        value = _owner(scope, start)[start] if isinstance(start, str) else self._pipeline(start, scope)
        return self._follow(value, names) if names else value


def _owner(scope: _Scope, variable: str) -> Any:
    for variables in scope.maps:
        if variable in variables:
            return variables
    raise ValueError(f"the variable {variable} is not defined")
