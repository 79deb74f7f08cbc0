"""Finds and reads a stack's files, and runs the Compose loader on them.

If the caller names no files, they are found in the way that Docker Compose finds them. Only `_stack_files` imports this
module, on first use.
"""

import os
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, BinaryIO, Final, NamedTuple

from orch._objects import require_lists
from orch_compose import loader
from orch_compose.editing import load_edited
from orch_compose.loaded_stack import LoadedStack, StackName
from orch_compose.loader import LoadOptions, SourceFile
from orch_compose.predefined import is_dotenv_disabled, listed
from orch_compose.sources import DOTENV, SourceReader
from orch_compose.syntax.encoding import decode
from orch_compose.syntax.nodes import to_plain
from orch_compose.syntax.report import Problem, Report
from orch_proto import defaults
from orch_rpc.errors import InvalidArgument, NotFound

__all__ = ["check", "load", "load_edited", "name_of", "read_sources"]

type File = str | os.PathLike[str] | BinaryIO
_OWN_FILES: Final = ("stack.yml", "stack.yaml")
_COMPOSE_FILES: Final = ("compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml")
_DEFAULT_FILES: Final = (*_OWN_FILES, *_COMPOSE_FILES)


class StackSources(NamedTuple):
    """The input of the Compose loader: the contents of the stack files, and the options for loading them."""

    files: list[SourceFile]
    options: LoadOptions


def name_of(sources: StackSources) -> StackName:
    """Returns the stack's name. Raises `ComposeError` if a file cannot be parsed."""
    return loader.stack_name(sources.files, sources.options)


def load(
    sources: StackSources, *, check_only: bool = False, stored_variables: Mapping[str, str] = frozendict()
) -> LoadedStack:
    """Runs the Compose loader on the files, and returns the stack for `load_stack` or `Stacks.load`.

    Raises:
        ComposeError: the stack is not valid.
    """
    if check_only:
        return loader.build_stack(loader.load_model(sources.files, sources.options), check_only=True)
    return loader.load_stack(sources.files, sources.options._replace(stored_variables=stored_variables))


def check(sources: StackSources) -> tuple[dict[str, Any], tuple[Problem, ...]]:
    """Validates the files, and returns the merged document as plain values and the warnings, for `check_stack`.

    Raises:
        ComposeError: the stack is not valid.
    """
    model = loader.load_model(sources.files, sources.options)
    warnings = loader.build_stack(model, check_only=True).warnings
    plain = to_plain(model.root)
    assert isinstance(plain, dict)
    rest = {key: value for key, value in plain.items() if key not in ("name", "version")}
    return {"name": model.name, **rest}, warnings


def read_sources(
    files: Sequence[File],
    name: str,
    profiles: Iterable[str],
    env_files: Iterable[File],
    environment: Mapping[str, str] | None,
) -> StackSources:
    """Reads the stack files and env files that the arguments of `load_stack` select, and returns the loader's input.

    Raises:
        ComposeError: an env file is not valid.
        InvalidArgument: a file cannot be read, or is too large.
        NotFound: no file was given, and there is no default file.
    """
    require_lists(profiles=profiles, env_files=env_files)
    report = Report()
    given = LoadOptions(
        directory=_directory(files),
        environment=dict(os.environ if environment is None else environment),
        stack=name,
        profiles=frozenset(profiles),
        env_files=tuple(map(_read, env_files)),
    )
    options = _with_env_files(given, report)
    if files:
        sources = [_read(file) for file in files]
    else:
        sources, options = _find_files(options, report)
    return StackSources(sources, options._replace(warnings=tuple(report.warnings)))


def _with_env_files(options: LoadOptions, report: Report) -> LoadOptions:
    """Returns the options with the env files that ``COMPOSE_ENV_FILES`` and ``COMPOSE_DISABLE_ENV_FILE`` select.

    Env files that the caller has named take precedence over both variables.
    """
    if options.env_files:
        return options
    if paths := listed(options.environment, "COMPOSE_ENV_FILES"):
        return options._replace(env_files=tuple(_read(path, "COMPOSE_ENV_FILES") for path in paths))
    without_dotenv = options._replace(env_files=(SourceFile(DOTENV, ""),))
    if is_dotenv_disabled(options.environment):
        return without_dotenv
    variables = _variables(options, report)
    # If the .env file itself disables .env, Compose still takes its COMPOSE_* settings from that file.
    if is_dotenv_disabled(variables):
        settings = {name: value for name, value in variables.items() if name.startswith("COMPOSE_")}
        return without_dotenv._replace(environment={**settings, **options.environment})
    return options


def _find_files(options: LoadOptions, report: Report) -> tuple[list[SourceFile], LoadOptions]:
    """Reads the stack files listed in ``COMPOSE_FILE``, or else the default file of the current directory.

    It returns the files, and the options adjusted to where the files were found.
    """
    variables = _variables(options, report)
    paths = listed(variables, "COMPOSE_FILE", variables.get("COMPOSE_PATH_SEPARATOR") or os.pathsep)
    default = _first_existing(_DEFAULT_FILES)
    omits_own_file = default in _OWN_FILES and os.path.abspath(default) not in map(os.path.abspath, paths)
    if paths and omits_own_file and "COMPOSE_FILE" not in options.environment:
        # Such a project has stack.yml for the cluster, and other files for development with Compose.
        why = f"it comes from an env file and does not list {default}"
        report.warn(None, "COMPOSE_FILE", f"{default} is used instead", why, "name the files with -c")
    elif paths:
        # As in Compose, the variables read so far take precedence over the .env next to the first file.
        options = options._replace(directory=_directory(paths), environment=variables, names_after_file=False)
        return [_read(path, "COMPOSE_FILE") for path in paths], options
    if not default:
        why = f"the current directory contains none of {', '.join(_DEFAULT_FILES)}"
        raise NotFound("no stack file was given", why, "name one, or set COMPOSE_FILE")
    override = _first_existing(name.replace(".", ".override.") for name in _COMPOSE_FILES)
    if override and default in _COMPOSE_FILES:
        advice = f"use -c {default} -c {override}, or only -c {default}"
        report.warn(None, override, "it is not merged, unlike in Compose", "", advice)
    return [_read(default)], options


def _variables(options: LoadOptions, report: Report) -> Mapping[str, str]:
    reader = SourceReader(loader.read_from_disk, report)
    variables = reader.variables(options.directory, options.env_files, options.environment)
    report.raise_if_problems()
    return variables


def _first_existing(names: Iterable[str]) -> str:
    return next(filter(os.path.isfile, names), "")


def _directory(files: Sequence[File]) -> str:
    first = next((file for file in files if isinstance(file, str | os.PathLike)), "")
    return os.path.dirname(os.path.abspath(first)) if first else os.getcwd()


def _read(file: File, variable: str = "") -> SourceFile:
    limit = defaults.STACK_FILE_BYTES
    name = os.fspath(file) if isinstance(file, str | os.PathLike) else str(getattr(file, "name", "<stream>"))
    try:
        data = loader.read_from_disk(name, limit) if isinstance(file, str | os.PathLike) else file.read(limit + 1)
    except OSError as error:
        where = f" in {variable}" if variable else ""
        advice = f"check the path{where}; it is relative to the current directory"
        raise InvalidArgument(f"cannot read {name}", error.strerror or str(error), advice) from error
    if len(data) > limit:
        raise InvalidArgument(f"{name} is too large", f"the limit is {limit} bytes", "split the stack")
    return SourceFile(name, decode(data), os.path.abspath(name) if isinstance(file, str | os.PathLike) else "")
