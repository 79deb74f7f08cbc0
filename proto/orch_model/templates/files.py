"""Placeholders in the contents of configs and secrets (`template_driver: golang`), which managers check and nodes fill.

`go_template` describes the language. A template may refer to ``{{.Service.Name}}`` and its kin,
``{{index .Service.Labels "name"}}``, ``{{env "NAME"}}``, ``{{secret "file"}}`` and ``{{config "file"}}``.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from orch_model.templates.go_template import TemplateError, Templates
from orch_model.templates.placeholders import FACTS

DRIVER: Final = "golang"
_TEMPLATES: Final = Templates(FACTS, ("env", "secret", "config"))


def fill(text: str, value_of: Callable[[str, str], str]) -> str:
    """Replace each placeholder by `value_of(kind, name)`; kind is fact, label, env, secret or config.

    Raises:
        TemplateError: an action is invalid or unsupported.
    """
    return _TEMPLATES.render(text, value_of)


def template_problem(data: bytes) -> str:
    """Why nodes could not fill the contents; empty if they can."""
    try:
        fill(data.decode(), lambda _kind, _name: "")
    except UnicodeDecodeError:
        return "a template has to be text in UTF-8"
    except TemplateError as error:
        return f"the template has {error}, which is no placeholder that orch knows"
    return ""
