"""The public functions that load and validate stack files.

Every command imports the client, but few commands read a stack file. `_loader` therefore imports the Compose loader and
YAML lazily, just as the command table imports commands lazily. This is the client's only lazy import (decision 42).
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from importlib import import_module
from types import ModuleType
from typing import Any, BinaryIO

from orch_compose.loaded_stack import LoadedStack
from orch_compose.syntax.report import ComposeError, Problem
from orch_rpc.errors import InvalidArgument


class StackFileError(InvalidArgument):
    """Raised when a stack file is not valid."""

    def __init__(self, problems: Sequence[Problem]) -> None:
        what = "the stack file has a problem" if len(problems) == 1 else f"the stack file has {len(problems)} problems"
        super().__init__(what, "\n".join(map(str, problems)), "nothing was changed; fix the file and try again")
        #: Every error that was found, ordered by file and line.
        self.problems = tuple(problems)


def load_stack(
    *files: str | os.PathLike[str] | BinaryIO,
    name: str = "",
    profiles: Iterable[str] = (),
    env_files: Iterable[str | os.PathLike[str] | BinaryIO] = (),
    environment: Mapping[str, str] | None = None,
    check_only: bool = False,
) -> LoadedStack:
    """Loads a stack from files in the format of the Compose Specification. It needs no cluster.

    You may change the result's ``spec`` before you pass it to `Stacks.deploy` or `Stacks.plan`.

    Args:
        *files: paths or open binary files, of which later files override earlier files. Relative paths inside the files
            are resolved against the directory of the first path. The default is ``COMPOSE_FILE``, or the file that
            ``orch deploy`` would find.
        name: the stack's name. `NameSource` lists where the default comes from.
        profiles: the profiles whose services are included. ``*`` selects all. The default is ``COMPOSE_PROFILES``.
        env_files: files with variables for interpolation. The default is ``COMPOSE_ENV_FILES``, or ``.env`` next to the
            first file.
        environment: variables that take precedence over `env_files`. The default is this process's environment.
        check_only: report a secret or config without content as a warning instead of an error. Do not deploy the
            result.

    Raises:
        StackFileError: the stack is not valid.
        InvalidArgument: a file cannot be read, or is too large.
        NotFound: no file was given, and there is no default file.
    """
    with _loader() as loader:
        sources = loader.read_sources(files, name, profiles, env_files, environment)
        stack: LoadedStack = loader.load(sources, check_only=check_only)
    return stack


def check_stack(
    *files: str | os.PathLike[str] | BinaryIO,
    name: str = "",
    profiles: Iterable[str] = (),
    env_files: Iterable[str | os.PathLike[str] | BinaryIO] = (),
    environment: Mapping[str, str] | None = None,
) -> tuple[dict[str, Any], tuple[Problem, ...]]:
    """Validates stack files without a cluster, and returns the merged document and the warnings.

    The arguments and errors are those of `load_stack`, except that a secret or config without content is only a
    warning.

    Returns:
        The merged and interpolated stack file as plain dicts and lists, and the warnings.
    """
    with _loader() as loader:
        sources = loader.read_sources(files, name, profiles, env_files, environment)
        document, warnings = loader.check(sources)
    return document, warnings


@contextmanager
def _loader() -> Iterator[ModuleType]:
    """Imports and yields the module that runs the Compose loader, and converts `ComposeError` to `StackFileError`."""
    try:
        yield import_module("orch._stack_loader")
    except ComposeError as error:
        raise StackFileError(error.problems) from error
