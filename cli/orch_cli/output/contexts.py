"""Exports a context (a cluster's addresses and credentials) to a file, for another user or machine."""

import os
import sys
from pathlib import Path

from orch import Context
from orch_cli.errors import UsageError, note
from orch_support.state_files import write_file


def check_destination(path: str) -> None:
    """Checks that a context can be written to `path`, which is a new file or ``-`` for standard output.

    Raises:
        UsageError: the file exists or cannot be created, or standard output is a terminal, which would show the private
            key.
    """
    if path == "-":
        if sys.stdout.isatty():
            raise UsageError(
                "refusing to print the context to a terminal", "it contains a private key", "specify a file"
            )
    elif os.path.exists(path):
        raise UsageError(f"cannot write {path}", "it already exists", "remove it, or choose another file")
    elif not os.access(Path(path).parent, os.W_OK):
        raise UsageError(f"cannot write {path}", "its directory is missing or not writable", "choose another file")


def write_context(context: Context, path: str) -> None:
    """Writes a context, including its private key, to a new file or to standard output for ``-``.

    It raises the errors of `check_destination`.
    """
    check_destination(path)
    if path == "-":
        sys.stdout.write(context.to_json())
        return
    write_file(Path(path), context.to_json().encode())
    print(path)
    if context.key:
        note("this file contains a private key (mode 0600); anyone who has it can act as this user")
