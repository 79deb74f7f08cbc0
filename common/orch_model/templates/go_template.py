"""The subset of Go's ``text/template`` that Swarm stacks use.

Supported: fields, string literals, ``index .Service.Labels``, ``if``, ``else if``, ``else``, ``eq``, ``ne``, ``and``,
``or``, ``not``, parentheses, pipes, comments and trim markers. There are no loops, so rendering takes linear time.
"""

from collections.abc import Callable
from functools import lru_cache, partial
from typing import Final, NamedTuple

from orch_model.templates.evaluation import LOGIC, TemplateRenderer
from orch_model.templates.syntax import FieldPath, Operand, Pipeline, TemplateAction, TemplateBody, parse_template

#: Takes a kind ("fact", "label" or the name of a function) and a name, and returns the value.
type Lookup = Callable[[str, str], str]

_LABELS: Final = FieldPath(".", ["Service", "Labels"])
_CACHED_CHARACTERS: Final = 1024


class Templates(NamedTuple):
    """Validates and renders Go templates in the subset that services may use, with the given fields and functions."""

    #: The fields that a template may use, such as "Task.Slot", without their leading dot.
    facts: frozenset[str]
    #: The names of additional functions that a template may call. Each takes one string.
    functions: tuple[str, ...] = ()

    def render(self, text: str, lookup: Lookup) -> str:
        """Renders ``text``. Branches that are not taken are validated but not evaluated.

        Raises:
            TemplateError: an action is invalid or unsupported. This never depends on the values.
        """

        def call(kind: str, name: object) -> str:
            return lookup(kind, str(name))

        def follow(_data: None, names: list[str]) -> str:
            if names[:2] != _LABELS.names:
                return lookup("fact", ".".join(names))
            if names == _LABELS.names:
                return ""  # Only `index` may take the whole map, and it looks the label up itself.
            return lookup("label", ".".join(names[2:]))

        functions = {**LOGIC, "index": lambda _labels, name: call("label", name)}
        functions.update({name: partial(call, name) for name in self.functions})
        parse = _parse_short if len(text) <= _CACHED_CHARACTERS else _parse
        return TemplateRenderer(functions, follow).render(parse(self, text), None)

    def check(self, action: TemplateAction) -> None:
        """Raises ValueError if a template action is outside the subset of Go templates that services may use."""
        is_simple = action.keyword in ("", "if") and not action.variables
        if not is_simple or not self._allows(action.pipeline):
            raise ValueError("it is not supported in services")

    def _allows(self, pipeline: Pipeline) -> bool:
        for position, (name, arguments) in enumerate(pipeline):
            is_label = name == "index" and arguments[:1] == [_LABELS]
            operands = arguments[1:] if is_label else arguments
            count = len(operands)
            if position > 0:
                count += 1  # The previous stage supplies the last argument.
            if is_label or name in ("", "not", *self.functions):
                fits = count == 1
            else:
                fits = {"eq": count >= 2, "ne": count == 2, "and": count > 0, "or": count > 0}.get(name, False)
            if not fits or not all(map(self._allows_operand, operands)):
                return False
        return True

    def _allows_operand(self, operand: Operand) -> bool:
        match operand:
            case FieldPath(".", ["Service", "Labels", _, *_]):
                return True
            case FieldPath(".", names):
                return ".".join(names) in self.facts
            case FieldPath(list() as pipeline, []):
                return self._allows(pipeline)
        return isinstance(operand, str)


def _parse(templates: Templates, text: str) -> TemplateBody:
    return parse_template(text, templates.check)


#: Short templates are cached, because the leader renders the same host name and volume names for every task of a
#: service.
_parse_short: Final = lru_cache(maxsize=256)(_parse)
