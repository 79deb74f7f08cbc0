"""Writes a context for another user or machine."""

from __future__ import annotations

import os
import sys
from pathlib import Path

from orch import Context
from orch_cli.errors import UsageError, note
from orch_support.state_files import write_file


def write_context(context: Context, path: str) -> None:
    """Writes a context to a new file, or to standard output for ``-``.

    Raises:
        UsageError: standard output is a terminal, or the file exists.
    """
    if path == "-":
        if sys.stdout.isatty():
            raise UsageError(
                "refusing to print the context to a terminal", "it contains a private key", "specify a file"
            )
        sys.stdout.write(context.to_json())
        return
    if os.path.exists(path):
        raise UsageError(f"cannot write {path}", "it already exists", "remove it, or choose another file")
    write_file(Path(path), context.to_json().encode())
    print(path)
    note("this file contains a private key (mode 0600); anyone who has it can act as this user")
