"""Reads stack files, and declares the options that deploy, plan and config share."""

from __future__ import annotations

import argparse
import os
import sys
from typing import Final

from orch_cli.errors import CliError, UsageError
from orch_compose.loader import LoadOptions, SourceFile, read_from_disk
from orch_compose.syntax.encoding import decode
from orch_proto import defaults

DEFAULT_FILES: Final = (
    "stack.yml",
    "stack.yaml",
    "compose.yaml",
    "compose.yml",
    "docker-compose.yml",
    "docker-compose.yaml",
)


def add_file_options(parser: argparse.ArgumentParser) -> None:
    """Adds the options for files, stack name, variables and profiles."""
    parser.add_argument(
        "words",
        nargs="*",
        metavar="FILE|STACK",
        help="stack file (default: stack.yml or compose.yaml); with -c, the stack name, as in Docker",
    )
    parser.add_argument(
        "-c",
        "--compose-file",
        action="append",
        default=[],
        metavar="FILE",
        help="stack file, or - for stdin; repeat to merge several",
    )
    parser.add_argument(
        "--stack",
        "--name",
        dest="stack",
        default="",
        metavar="NAME",
        help="the stack's name; default: `name:` in the file, else shop for shop.yml, or the directory for stack.yml",
    )
    parser.add_argument(
        "--env-file",
        action="append",
        default=[],
        metavar="FILE",
        help="variables for interpolation (default: .env next to the file); the environment takes precedence",
    )
    parser.add_argument(
        "--profile", action="append", default=[], metavar="NAME", help="enable the services of a profile; * enables all"
    )


def read_files(arguments: argparse.Namespace) -> tuple[list[SourceFile], LoadOptions]:
    """Reads the files given on the command line.

    Raises:
        UsageError: no file was found, or the stack name is ambiguous.
        CliError: a file cannot be read.
    """
    paths = [path for item in arguments.compose_file for path in item.split(",") if path]
    stack = arguments.stack
    words = list(arguments.words)
    if paths and words:
        if stack or len(words) > 1:
            raise UsageError("more than one stack name was given", f"{' '.join(words)!r}", "specify a single name")
        stack = words.pop()
    paths += words
    if not paths:
        paths = [next((name for name in DEFAULT_FILES if os.path.isfile(name)), "")]
        if not paths[0]:
            raise UsageError(
                "no stack file was given",
                f"the current directory contains none of {', '.join(DEFAULT_FILES)}",
                "for example: `orch deploy FILE`",
            )
    files = [_read(path) for path in paths]
    first = next((path for path in paths if path != "-"), "")
    options = LoadOptions(
        directory=os.path.dirname(os.path.abspath(first)) if first else os.getcwd(),
        environment=dict(os.environ),
        stack=stack,
        profiles=frozenset(name for item in arguments.profile for name in item.split(",")),
        env_files=tuple(_read(path) for path in arguments.env_file),
    )
    return files, options


def _read(path: str) -> SourceFile:

    try:
        if path == "-":
            data = sys.stdin.buffer.read(defaults.STACK_FILE_BYTES + 1)
        else:
            data = read_from_disk(path, defaults.STACK_FILE_BYTES)
    except OSError as error:
        raise CliError(
            f"cannot read {path}",
            error.strerror or str(error),
            "check the path; it is relative to the current directory",
        ) from error
    if len(data) > defaults.STACK_FILE_BYTES:
        raise CliError(f"{path} is too large", f"the limit is {defaults.STACK_FILE_BYTES} bytes", "split the stack")
    return SourceFile("<stdin>" if path == "-" else path, decode(data))
