"""Reads stack files, and declares the options that deploy, plan and config share."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable
from functools import partial
from typing import BinaryIO, TypeVar

import orch
from orch_cli.errors import CliError, UsageError, note

T = TypeVar("T")


def add_file_options(parser: argparse.ArgumentParser) -> None:
    """Adds the arguments that select the stack files, the stack's name, env files and Compose profiles."""
    parser.add_argument(
        "words",
        nargs="*",
        metavar="FILE|STACK",
        help="stack file (default: $COMPOSE_FILE, stack.yml or compose.yaml); with -c, the stack name, as in Docker",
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
        default="",
        metavar="NAME",
        help="name of the stack (default: `name:` in the file, or else the name of the file or of its directory)",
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


def read_files(
    arguments: argparse.Namespace, load: Callable[..., T], advice: str = "for example: `orch deploy FILE`"
) -> T:
    """Loads the stack files that the command line names, and returns the result of `load`.

    `load` is `orch.load_stack` or `orch.check_stack`. `advice` goes into the error if no file is found.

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
        raise UsageError(error.what, error.why, advice) from error
    except orch.StackFileError as error:
        for problem in error.problems:
            note(str(problem))
        raise CliError(error.what, "see above", error.advice) from error


def add_lookup_options(parser: argparse.ArgumentParser) -> None:
    """Adds ``--stack``, ``--compose-file`` and ``--env-file``, from which `stack_name` finds a stack's name."""
    parser.add_argument("--stack", metavar="NAME", help="name of the stack; overrides the name in a stack file")
    repeatable = partial(parser.add_argument, action="append", default=[], metavar="FILE")
    repeatable("-c", "--compose-file", help="stack file to take the stack's name from, if no name is given")
    repeatable("--env-file", help="variables for interpolating the stack file (default: .env next to the file)")


def stack_name(arguments: argparse.Namespace, word: str = "") -> str:
    """Resolves an argument that is a stack's name, a stack file or empty to the name of a stack.

    For a file, the result is the name that ``orch up`` would deploy it under, and a note says where that name comes
    from.

    Args:
        arguments: the parsed options of `add_lookup_options`.
        word: a stack file, a name, which is returned as it is, or "" for the default file.

    Raises:
        UsageError: there is no default file, ``--stack`` is empty, or a name is given with a file or ``--stack``.
        CliError: the file is not valid.
    """
    if word and not word.endswith((".yml", ".yaml")):
        if arguments.compose_file or arguments.stack is not None:
            flag = "--compose-file" if arguments.compose_file else "--stack"
            raise UsageError("more than one stack was given", f"{word} and {flag}", "give only one of them")
        return word
    if arguments.stack == "":  # An unset variable in a script must not select the stack of the current directory.
        raise UsageError("invalid --stack", "the name is empty", "`orch ls` lists the stacks")
    if arguments.stack:
        return str(arguments.stack)
    files = argparse.Namespace(
        compose_file=[*arguments.compose_file, word], env_file=arguments.env_file, stack="", words=[], profile=[]
    )
    advice = "give a name or a stack file; `orch ls` lists the stacks"
    stack = read_files(files, partial(orch.load_stack, check_only=True), advice)
    note(f"Using stack {stack.spec.name} (from {stack.name_source})")
    return stack.spec.name


def _source(path: str) -> str | BinaryIO:
    return sys.stdin.buffer if path == "-" else path
