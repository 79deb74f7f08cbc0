"""Reads credentials from a file, or with ``-`` from standard input. No error quotes them."""

from __future__ import annotations

import os
import sys
from pathlib import Path

from orch_cli.errors import UsageError
from orch_compose.syntax.dotenv import EnvFileError, parse_env_file


def read_variables(path: str) -> dict[str, str]:
    """Returns the variables of an env file. Raises `UsageError` if it is not valid."""
    try:
        variables = parse_env_file(read_text(path), os.environ)
    except EnvFileError as error:  # its text quotes the line, which may be a secret
        raise UsageError(f"cannot read {path}", f"line {error.line} is not valid", "write NAME='value'") from None
    return {name: os.environ.get(name, "") if value is None else value for name, value in variables.items()}


def read_text(path: str) -> str:
    """Returns a file's text, or none for an empty path. Raises `UsageError` if it cannot be read."""
    if not path:
        return ""
    try:
        return sys.stdin.read() if path == "-" else Path(path).read_text(encoding="utf-8")
    except OSError as error:
        raise UsageError(f"cannot read {path}", error.strerror or str(error)) from error
    except UnicodeDecodeError as error:
        raise UsageError(f"cannot read {path}", "it is not a text file") from error
