"""Reads stack files, and declares the options that deploy, plan and config share."""

import argparse
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import BinaryIO

import orch
from orch_cli.errors import CliError, UsageError, note, warn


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


def read_files[T](arguments: argparse.Namespace, load: Callable[..., T]) -> T:
    """Loads the stack files that the command line names without a cluster, and returns the result of `load`.

    `load` takes the arguments of `orch.load_stack`.

    Raises:
        UsageError: no file was found, or the stack name is ambiguous.
        CliError: the stack is not valid. Its problems have been printed.
    """
    with _explaining_missing_file(), printing_problems():
        return _call(load, arguments)


async def load_files(arguments: argparse.Namespace, cluster: orch.Client) -> orch.LoadedStack:
    """Like `read_files`, but returns the stack with the variables that the cluster has stored for it."""
    with _explaining_missing_file(), printing_problems():
        return await _call(cluster.stacks.load, arguments)


def _call[T](load: Callable[..., T], arguments: argparse.Namespace) -> T:
    paths = [path for item in arguments.compose_file for path in item.split(",") if path]
    stack = arguments.stack
    words = list(arguments.words)
    if paths and words:
        if stack or len(words) > 1:
            raise UsageError("more than one stack name was given", f"{' '.join(words)!r}", "specify a single name")
        stack = words.pop()
    paths += words
    return load(
        *map(_source, paths),
        name=stack,
        profiles=[name for item in arguments.profile for name in item.split(",")],
        env_files=[*map(_source, arguments.env_file)],
    )


@contextmanager
def _explaining_missing_file() -> Iterator[None]:
    try:
        yield
    except orch.NotFound as error:
        raise UsageError(error.what, error.why, "for example: `orch deploy FILE`") from error


@contextmanager
def printing_problems() -> Iterator[None]:
    """Returns a context manager that prints each problem of an invalid stack file, and then raises a `CliError`."""
    try:
        yield
    except orch.StackFileError as error:
        for problem in error.problems:
            note(str(problem))
        raise CliError(error.what, "see above", error.advice) from error


def add_lookup_options(parser: argparse.ArgumentParser) -> None:
    """Adds ``--stack``, ``--compose-file`` and ``--env-file``, from which `stack_names` finds a stack's name."""
    parser.add_argument("--stack", metavar="NAME", help="name of the stack; overrides the name in a stack file")
    repeatable = partial(parser.add_argument, action="append", default=[], metavar="FILE")
    repeatable("-c", "--compose-file", help="stack file to take the stack's name from, if no name is given")
    repeatable("--env-file", help="variables for interpolating the stack file (default: .env next to the file)")


def stack_names(arguments: argparse.Namespace, words: Sequence[str]) -> list[str]:
    """Returns the names of the stacks that a command such as ``orch down`` is to act on.

    Names are returned as they are. Stack files, or the default file if there are no arguments, are merged as by ``orch
    up``, so they always give one name. A note then says where that name comes from.

    Args:
        arguments: the parsed options of `add_lookup_options`.
        words: the command's arguments, which are either all names or all stack files.

    Raises:
        UsageError: an argument is empty, or a name is given together with a file or ``--stack``.
        CliError: there is no default file, or a file is not valid.
    """
    advice = "give the name of the stack; `orch ls` lists the stacks"
    # An unset variable in a script must not select the stack of the current directory.
    if "" in (*words, *arguments.compose_file, arguments.stack):
        raise UsageError("cannot select a stack", "an argument is empty", advice)
    names = [word for word in words if not word.endswith((".yml", ".yaml"))]
    files = [*arguments.compose_file, *(word for word in words if word not in names)]
    if names and (files or arguments.stack):
        other = files[0] if files else "--stack"
        raise UsageError("more than one stack was given", f"{names[0]} and {other}", "give only one of them")
    if names or arguments.stack:
        return names or [arguments.stack]
    selection = argparse.Namespace(compose_file=files, env_file=arguments.env_file, stack="", words=[], profile=[])
    try:
        found = read_files(selection, orch.stack_name)
    except CliError as error:
        error.advice = advice
        raise
    warn(*found.warnings)
    note(f"Using stack {found.name} (from {found.source})")
    return [found.name]


def _source(path: str) -> str | BinaryIO:
    return sys.stdin.buffer if path == "-" else path
