"""The public functions that load and validate stack files.

Most users of `Stacks` read no stack file, so this module imports the Compose loader and YAML lazily.
"""

import asyncio
import os
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, BinaryIO

from orch._connection.connection import Connection
from orch_compose.loaded_stack import LoadedStack, StackName
from orch_compose.syntax.report import ComposeError, Problem
from orch_model.stored_variables import read_only_reason
from orch_proto.control_pb2 import GetStackSourceRequest, GetStackSourceResponse
from orch_rpc.errors import FailedPrecondition, InvalidArgument, NotFound, PermissionDenied, rpc_errors
lazy import orch._stack_loader as loader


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

    The stack's stored variables are unknown without a cluster, so use `Stacks.load` for a stack that may have any. You
    may change the result's ``spec`` before you pass it to `Stacks.deploy` or `Stacks.plan`.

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
    with _stack_file_errors():
        sources = loader.read_sources(files, name, profiles, env_files, environment)
        return loader.load(sources, check_only=check_only)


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
    with _stack_file_errors():
        sources = loader.read_sources(files, name, profiles, env_files, environment)
        return loader.check(sources)


def stack_name(
    *files: str | os.PathLike[str] | BinaryIO,
    name: str = "",
    profiles: Iterable[str] = (),
    env_files: Iterable[str | os.PathLike[str] | BinaryIO] = (),
    environment: Mapping[str, str] | None = None,
) -> StackName:
    """Returns the name of the stack that some files define, and where that name comes from.

    The arguments and errors are those of `load_stack`, but the files need only be valid YAML, and their variables may
    be missing.
    """
    with _stack_file_errors():
        sources = loader.read_sources(files, name, profiles, env_files, environment)
        return loader.name_of(sources)


async def load_with_stored_variables(
    connection: Connection,
    files: Sequence[str | os.PathLike[str] | BinaryIO],
    *,
    name: str = "",
    profiles: Iterable[str] = (),
    env_files: Iterable[str | os.PathLike[str] | BinaryIO] = (),
    environment: Mapping[str, str] | None = None,
) -> LoadedStack:
    """Implements `Stacks.load`."""
    with _stack_file_errors():
        sources = await asyncio.to_thread(loader.read_sources, files, name, profiles, env_files, environment)
        found_name = (await asyncio.to_thread(loader.name_of, sources)).name
        stored = await read_source(connection, found_name, only_variables=True)
        if stored.is_redacted and stored.source.stored_variables:
            why = "it has stored variables, which a reader cannot see"
            raise PermissionDenied(f"cannot load stack {found_name}", why, "use a context with the role deploy")
        variables = dict(stored.source.stored_variables)
        return await asyncio.to_thread(loader.load, sources, stored_variables=variables)


async def read_source(connection: Connection, name: str, *, only_variables: bool = False) -> GetStackSourceResponse:
    """Implements `Stacks.source`. With `only_variables`, the result has only the stored variables."""
    with rpc_errors(f"read the variables of the stack {name}"):
        return await connection.control.GetStackSource(GetStackSourceRequest(name=name, only_variables=only_variables))


def edit_stack(
    source: GetStackSourceResponse,
    *,
    variables: Mapping[str, str] = frozendict(),
    removed_variables: Collection[str] = (),
    environment: Mapping[str, str] = frozendict(),
    files: Mapping[str, str] = frozendict(),
) -> LoadedStack:
    """Loads a stack from its stored source with a change, for `Stacks.plan` and `Stacks.deploy`. It needs no checkout.

    Services whose definitions do not change stay as they are. The others keep the images, replica counts, access rules,
    secrets, configs and shipped files that they have now, unless the change is to those. Nothing is built.

    Args:
        source: the result of `Stacks.source`. If the stack does not exist yet, a deploy of the result creates it.
        variables: the variables to store, by name.
        removed_variables: the names of the stored variables to remove.
        environment: local values for the removed variables, as in a deploy. Its other variables are ignored.
        files: the new text of files of the source, by their path. For a new stack, these are its Compose files.

    Raises:
        FailedPrecondition: the stack has no complete source.
        NotFound: a variable to remove is not stored.
        PermissionDenied: `source` was read by a reader.
        StackFileError: the stack is not valid after the change, for example because a required variable is missing.
    """
    check_editable(source, removed_variables)
    with _stack_file_errors():
        return loader.load_edited(
            source, files=files, variables=variables, removed_variables=removed_variables, environment=environment
        )


def check_editable(source: GetStackSourceResponse, removed_variables: Collection[str] = ()) -> None:
    """Raises the errors of `edit_stack` that do not depend on the stack's files."""
    name = source.running.name
    what = f"cannot change stack {name}"
    if source.is_redacted:
        raise PermissionDenied(what, "a reader cannot deploy", "use a context with the role deploy")
    if reason := read_only_reason(source):
        raise FailedPrecondition(what, *reason)
    for variable in removed_variables:
        if variable not in source.source.stored_variables:
            raise NotFound(what, f"it has no stored variable {variable}", f"`orch env ls {name}` lists its variables")


@contextmanager
def _stack_file_errors() -> Iterator[None]:
    """Converts `ComposeError` to `StackFileError`."""
    try:
        yield
    except ComposeError as error:
        raise StackFileError(error.problems) from error
