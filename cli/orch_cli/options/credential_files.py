"""Reads credentials from a file, or from standard input for ``-``.

Error messages never quote the content, because it is secret.
"""

import os
import sys
from pathlib import Path

from orch_cli.errors import UsageError, warn
from orch_compose.syntax.dotenv import EnvFileError, parse_env_file


def read_variables(path: str) -> dict[str, str]:
    """Reads an env file of credentials, and returns its variables by name.

    A name without a value takes its value from the environment, and is left out if it is not set there. An empty path
    gives no variables.

    Raises:
        UsageError: the file cannot be read or is not valid.
    """

    def warn_about_unset(line: int) -> None:
        what = "the value refers to a variable that is not set, so that part of it is left out"
        warn(f"{path}:{line}: {what}; to keep a $, write NAME='value'")

    try:
        variables = parse_env_file(read_text(path), os.environ, on_unset=warn_about_unset)
    except EnvFileError as error:  # The original error quotes the line, which may be a secret.
        raise UsageError(f"cannot read {path}", f"line {error.line} is not valid", "write NAME='value'") from None
    values = {name: os.environ.get(name) if value is None else value for name, value in variables.items()}
    return {name: value for name, value in values.items() if value is not None}


def read_text(path: str) -> str:
    """Returns the text of a file, of standard input for ``-``, or an empty string for an empty path.

    Raises:
        UsageError: the file cannot be read, or is not text.
    """
    if not path:
        return ""
    try:
        text = sys.stdin.read() if path == "-" else Path(path).read_text(encoding="utf-8")
        text.encode()  # In some locales, standard input lets bytes through that are not UTF-8.
    except OSError as error:
        raise UsageError(f"cannot read {path}", error.strerror or str(error)) from error
    except UnicodeError as error:
        raise UsageError(f"cannot read {path}", "it is not a text file") from error
    return text
