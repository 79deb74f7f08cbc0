"""Handles Docker Compose's predefined environment variables, such as ``COMPOSE_PROFILES``.

`docs/reference/compose.md` describes them.
"""

from collections.abc import Mapping
from typing import Final

from orch_compose.syntax.report import ComposeError, Problem, Report
from orch_support.text import parse_boolean

#: The variables that would change the result in Compose but have no effect in orch, and what to do instead.
_IGNORED: Final = {
    "COMPOSE_REMOVE_ORPHANS": "only --prune removes what is not in the file",
    "COMPOSE_CONVERT_WINDOWS_PATHS": "write the paths of bind mounts as they are on the node",
    "DOCKER_DEFAULT_PLATFORM": "set platform: for the services that need it",
}


def listed(variables: Mapping[str, str], name: str, separator: str = ",") -> list[str]:
    """Splits the value of the environment variable `name` at `separator`, and returns the non-empty items."""
    return [item.strip() for item in variables.get(name, "").split(separator) if item.strip()]


def is_dotenv_disabled(variables: Mapping[str, str]) -> bool:
    """Returns whether ``COMPOSE_DISABLE_ENV_FILE`` turns off the reading of ``.env``.

    Raises:
        ComposeError: The variable's value is not a Boolean.
    """
    try:
        return parse_boolean(variables.get("COMPOSE_DISABLE_ENV_FILE") or "false")
    except ValueError as error:
        raise ComposeError([Problem(None, "COMPOSE_DISABLE_ENV_FILE", str(error), "", "correct it")]) from error


def warn_about_ignored(variables: Mapping[str, str], report: Report) -> None:
    """Adds a warning for each Compose variable that is set but ignored by orch, such as ``COMPOSE_REMOVE_ORPHANS``."""
    for name, advice in _IGNORED.items():
        if variables.get(name, "").lower() not in ("", "0", "f", "false", "n", "no"):
            report.warn(None, name, "it has no effect in orch", "", advice)
