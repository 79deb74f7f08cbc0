"""Parses and renders the Go templates of ``--format``, compatibly with Docker's."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final

from orch_cli.errors import UsageError
from orch_cli.output.template_functions import FUNCTIONS, HEADER_FUNCTIONS
from orch_model.templates.evaluation import TemplateRenderer
from orch_model.templates.syntax import FieldPath, Pipeline, TemplateError, parse_template
from orch_support.text import did_you_mean

#: Docker's JSON omits these fields when they are empty, but its templates see their zero values.
_ZERO_VALUES: Final[Mapping[str, object]] = {
    **dict.fromkeys(("Dir", "Err", "Hostname", "Message", "Name", "Source", "StopSignal", "User", "WorkingDir"), ""),
    **dict.fromkeys(("Delay", "MaxReplicas", "MemoryBytes", "NanoCPUs", "Pids", "PublishedPort"), 0),
    **dict.fromkeys(("Leader", "OpenStdin", "ReadOnly", "TTY"), False),
    **{name: [] for name in ("Args", "Command", "Configs", "Constraints", "Env", "Mounts", "Ports", "Secrets")},
}


class Template:
    """A parsed Go template from ``--format``.

    The constructor and `render` raise `UsageError` if the template is invalid.
    """

    def __init__(self, text: str) -> None:
        if text.rfind("{{") > text.rfind("}}"):
            raise UsageError(f"invalid format {text!r}", "braces do not match", "use {{.Name}}")
        with _usage_errors():
            self._body = parse_template(text, lambda action: _check_functions(action.pipeline))

    def render(self, data: Mapping[str, Any], hidden: Mapping[str, Any] | None = None, *, header: bool = False) -> str:
        """Renders the template with the fields of one object, and returns the text.

        `hidden` has extra fields that the template can name, but that ``{{json .}}`` omits. With `header`, `data` holds
        a table's column headers, which most template functions then leave unchanged.
        """
        fields = {**(hidden or {}), **data}

        def follow(value: Any, names: list[str]) -> Any:
            for name in names:
                if value is not data:
                    value = _field(value, name)
                elif name in fields:
                    value = fields[name]
                else:
                    hint = did_you_mean(name, fields) or f"fields: {', '.join(sorted(data))}"
                    raise UsageError(f"cannot show the field {name!r}", "there is no such field", hint)
            return value

        with _usage_errors():
            return TemplateRenderer(HEADER_FUNCTIONS if header else FUNCTIONS, follow).render(self._body, data)


def _field(value: object, name: str) -> object:
    if isinstance(value, dict):
        return value.get(name, _ZERO_VALUES.get(name))
    if value is not None:
        raise ValueError(f"cannot read .{name} of {'a list: use range or index' if isinstance(value, list) else value}")
    return None


def _check_functions(pipeline: Pipeline) -> None:
    for name, arguments in pipeline:
        if name not in FUNCTIONS:
            raise ValueError(f"{name} is not one of the functions {', '.join(sorted(filter(None, FUNCTIONS)))}")
        for argument in arguments:
            if isinstance(argument, FieldPath) and isinstance(argument.start, list):
                _check_functions(argument.start)


@contextmanager
def _usage_errors() -> Iterator[None]:
    try:
        yield
    except TemplateError as error:
        raise UsageError(f"invalid format {error}", error.reason, "--format '{{json .}}' shows the fields") from None
