"""Reads stack files, and declares the options that deploy, plan and config share."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable
from typing import BinaryIO, TypeVar

import orch
from orch_cli.errors import CliError, UsageError, note

T = TypeVar("T")


def add_file_options(parser: argparse.ArgumentParser) -> None:
    """Adds the options for files, stack name, variables and profiles."""
    parser.add_argument(
        "words",
        nargs="*",
        metavar="FILE|STACK",
        help="stack file (default: COMPOSE_FILE, stack.yml or compose.yaml); with -c, the stack name, as in Docker",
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
        "--profile",
        action="append",
        default=[],
        metavar="NAME",
        help="enable the services of a profile; * enables all (default: COMPOSE_PROFILES)",
    )


def read_files(arguments: argparse.Namespace, load: Callable[..., T]) -> T:
    """Passes the files of the command line to `orch.load_stack` or `orch.check_stack`.

    Raises:
        UsageError: no file was found, or the stack name is ambiguous.
        CliError: the stack is not valid. Its problems have been printed.
    """
    paths = [path for item in arguments.compose_file for path in item.split(",") if path]
    stack = arguments.stack
    words = list(arguments.words)
    if paths and words:
        if stack or len(words) > 1:
            raise UsageError("more than one stack name was given", f"{' '.join(words)!r}", "specify a single name")
        stack = words.pop()
    paths += words
    try:
        return load(
            *map(_source, paths),
            name=stack,
            profiles=[name for item in arguments.profile for name in item.split(",")],
            env_files=[*map(_source, arguments.env_file)],
        )
    except orch.NotFound as error:
        raise UsageError(error.what, error.why, "for example: `orch deploy FILE`") from error
    except orch.StackFileError as error:
        for problem in error.problems:
            note(str(problem))
        raise CliError(error.what, "see above", error.advice) from error


def _source(path: str) -> str | BinaryIO:
    return sys.stdin.buffer if path == "-" else path
