"""Templated configs and secrets (`template_driver: golang`). Managers validate them and nodes render them.

`go_template` describes the language. A template may use fields such as ``{{.Service.Name}}``, as well as
``{{index .Service.Labels "name"}}``, ``{{env "NAME"}}``, ``{{secret "file"}}`` and ``{{config "file"}}``.
"""

from collections.abc import Callable
from typing import Final

from orch_model.templates.go_template import Templates
from orch_model.templates.placeholders import FACTS
from orch_model.templates.syntax import TemplateError

DRIVER: Final = "golang"
_TEMPLATES: Final = Templates(FACTS, ("env", "secret", "config"))


def fill(text: str, value_of: Callable[[str, str], str]) -> str:
    """Renders a templated config or secret, taking each placeholder's value from `value_of(kind, name)`.

    The kind is "fact" (a field such as ``Service.Name``), "label", "env", "secret" or "config".

    Raises:
        TemplateError: an action is invalid or unsupported.
    """
    return _TEMPLATES.render(text, value_of)


def template_problem(data: bytes) -> str:
    """Returns why the content of a templated config or secret is not a valid template, or an empty string."""
    try:
        fill(data.decode(), lambda _kind, _name: "")
    except UnicodeDecodeError:
        return "a template must be UTF-8 text"
    except TemplateError as error:
        return f"the template contains {error}, which is not a supported placeholder ({error.reason})"
    return ""
