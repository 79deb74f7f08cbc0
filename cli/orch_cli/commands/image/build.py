"""``orch image build`` and ``orch build``: builds an image from a Dockerfile.

This module is on the fast path described in `orch_cli.builds`, so its imports must stay cheap.
"""

from __future__ import annotations

import os
import sys
from argparse import Namespace
from collections.abc import Coroutine
from typing import Any

from orch_cli.builds import local
from orch_cli.builds.client import Progress
from orch_cli.builds.progress import make_progress
from orch_cli.builds.relayed import build_through_manager
from orch_cli.builds.request import decode_dockerfile, read_bytes
from orch_cli.builds.ssh import read_agents
from orch_cli.connection import control
from orch_cli.errors import EXIT_OK, CliError, UsageError
from orch_compose.syntax.short_forms import parse_extra_host
from orch_model.builds.session import DOCKERFILE_BYTES_MAX
from orch_model.builds.spec import IMAGE, Build, is_remote
from orch_support.units import parse_size_bytes

_SECRET_BYTES = 500 * 1024
_SECRETS_BYTES = 2 * 1024 * 1024
_EPOCH = "SOURCE_DATE_EPOCH"


def run(arguments: Namespace) -> int | Coroutine[Any, Any, int]:
    """Builds the image and prints its ID."""
    spec = build_spec(arguments)
    progress = make_progress("quiet" if arguments.quiet else arguments.progress)
    connection = None if arguments.node else local.connect(arguments.host)
    if connection is None:
        return _run_remotely(arguments, spec, progress)
    return _finish(arguments, local.build_locally(connection, spec, progress))


async def _run_remotely(arguments: Namespace, spec: Build, progress: Progress | None) -> int:

    async with control(arguments.host) as stub:
        return _finish(arguments, await build_through_manager(stub, spec, arguments.node, progress))


def _finish(arguments: Namespace, identifier: str) -> int:
    print(identifier)
    if arguments.iidfile:
        try:
            with open(arguments.iidfile, "w", encoding="ascii") as stream:
                stream.write(identifier)
        except OSError as error:
            why = error.strerror or str(error)
            raise CliError(f"cannot write {arguments.iidfile}", why, "check the path") from error
    return EXIT_OK


def build_spec(arguments: Namespace) -> Build:
    """Returns the build that the arguments describe.

    Raises:
        CliError: an input file cannot be read.
        UsageError: the arguments are invalid.
    """
    if arguments.path == "-":
        if arguments.file:
            raise UsageError(
                "--file cannot be used with the context -",
                "the Dockerfile comes from standard input",
                "remove one of them",
            )
        context, dockerfile, inline = "", "", _standard_input()
    elif is_remote(arguments.path):
        context = arguments.path
        dockerfile, inline = ("", _standard_input()) if arguments.file == "-" else (arguments.file, "")
    else:
        context = os.path.abspath(arguments.path)
        dockerfile, inline = _dockerfile(arguments.file, context)
    return Build(
        context,
        image=arguments.tag[0] if arguments.tag else "",
        tags=arguments.tag[1:],
        dockerfile=dockerfile,
        inline=inline,
        secrets=_secrets(arguments.secret),
        named=dict(_named(text) for text in arguments.build_context),
        build_args=_build_args(arguments.build_arg),
        labels=dict(_pair(text, "label") for text in arguments.label),
        target=arguments.target,
        network=arguments.network,
        platform=arguments.platform,
        no_cache=arguments.no_cache,
        no_cache_stages=_split(arguments.no_cache_filter),
        cache_from=[_cache_image(text) for text in arguments.cache_from],
        pull=arguments.pull,
        allow=_split(arguments.allow),
        **(
            _extra_options(arguments)
            if arguments.ssh or arguments.add_host or arguments.shm_size or arguments.ulimit
            else {}
        ),
    )


def _extra_options(arguments: Namespace) -> dict[str, Any]:
    """Parses the options that need slow imports."""
    try:
        return {
            "agents": read_agents(arguments.ssh),
            "hosts": dict(parse_extra_host(text) for text in arguments.add_host),
            "shm_bytes": parse_size_bytes(arguments.shm_size) if arguments.shm_size else None,
            "ulimits": dict(_ulimit(text) for text in arguments.ulimit),
        }
    except ValueError as error:
        raise UsageError("invalid build options", str(error), "see orch build --help") from error


def _ulimit(text: str) -> tuple[str, list[int]]:
    name, _, value = text.partition("=")
    soft, _, hard = value.partition(":")
    try:
        return name, [int(soft), int(hard or soft)]
    except ValueError:
        raise ValueError(f"--ulimit {text} is not a valid limit; use NAME=SOFT or NAME=SOFT:HARD") from None


def _split(values: list[str]) -> list[str]:
    return [word for text in values for word in text.split(",") if word]


def _cache_image(text: str) -> str:
    """Returns the image in a ``--cache-from`` value: a plain name, or buildx's ``type=registry,ref=NAME``."""
    if "=" not in text:
        return text
    options = dict(item.partition("=")[::2] for item in text.split(","))
    if options.get("type") != "registry" or not options.get("ref"):
        raise UsageError(
            f"--cache-from {text}", "only images are supported as cache sources", "use --cache-from NAME:TAG"
        )
    return options["ref"]


def _named(text: str) -> tuple[str, str]:
    name, value = _pair(text, "build context")
    if value.startswith(IMAGE) or is_remote(value):
        return name, value
    if "://" in value or not value:
        why = "a context must be a directory, a Git URL or an image"
        raise UsageError(f"--build-context {text}", why, f"use NAME=DIRECTORY or NAME={IMAGE}IMAGE")
    return name, os.path.abspath(value)


def _dockerfile(path: str, context: str) -> tuple[str, str]:
    """Returns the Dockerfile's path and inline text. As in Docker, the working directory is searched first."""
    if not path:
        return "", ""
    if path == "-":
        return "", _standard_input()
    inside = os.path.join(context, path)
    return os.path.abspath(inside if not os.path.isfile(path) and os.path.isfile(inside) else path), ""


def _standard_input() -> str:
    """Reads a Dockerfile from standard input."""
    data = sys.stdin.buffer.read(DOCKERFILE_BYTES_MAX + 1)
    if len(data) > DOCKERFILE_BYTES_MAX:
        raise UsageError("cannot build with standard input", "it is larger than 1 MiB", "pass a Dockerfile")
    return decode_dockerfile(data, "standard input")


def _pair(text: str, what: str) -> tuple[str, str]:
    name, _, value = text.partition("=")
    if not name:
        raise UsageError(f"invalid {what} {text!r}", "the name is missing", "use NAME=VALUE")
    return name, value


def _build_args(values: list[str]) -> dict[str, str]:
    result = {_EPOCH: os.environ[_EPOCH]} if os.environ.get(_EPOCH) else {}
    for text in values:
        name, equals, value = text.partition("=")
        known = value if equals else os.environ.get(name)
        if known is not None:
            result[name] = known
    return result


def _secrets(values: list[str]) -> dict[str, bytes]:
    """Reads the data of each ``--secret``, by ID."""
    result = {}
    for text in values:
        options = dict(item.partition("=")[::2] for item in text.split(","))
        path = options.pop("src", "") or options.pop("source", "")
        identifier, variable, kind = options.pop("id", ""), options.pop("env", ""), options.pop("type", "")
        if options or not identifier or (path and variable) or kind not in ("", "file", "env"):
            raise UsageError(f"invalid --secret {text}", "", "use id=ID,src=FILE or id=ID,env=NAME or id=ID")
        if kind == "env" and path:
            path, variable = "", path
        if not path and not variable:
            path, variable = ("", identifier) if identifier in os.environ else (identifier, "")
        if variable and variable not in os.environ:
            raise UsageError(f"--secret {text}", f"the variable {variable} is not set", "set it, or use src=FILE")
        result[identifier] = (
            os.environ[variable].encode() if variable else read_bytes(path, _SECRET_BYTES, "check the path")
        )
    if sum(map(len, result.values())) > _SECRETS_BYTES:
        raise UsageError(
            "the secrets are too large",
            f"the limit is {_SECRETS_BYTES} bytes in total",
            "pass fewer or smaller secrets",
        )
    return result
