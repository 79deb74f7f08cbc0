"""``orch image build``, also ``orch build``: an image from a Dockerfile.

Imported each time an image is built: see `orch_cli.build`.
"""

from __future__ import annotations

import os
import sys

from orch_cli.build import local
from orch_cli.build.progress import make_progress
from orch_cli.build.request import IMAGE, Build, check_text, is_remote, read_bytes
from orch_cli.errors import EXIT_OK, CliError, UsageError
from orch_model.build.session import DOCKERFILE_BYTES_MAX

TYPE_CHECKING = False
if TYPE_CHECKING:
    from argparse import Namespace
    from collections.abc import Coroutine
    from typing import Any

    from orch_cli.build.client import Progress

_SECRET_BYTES = 500 * 1024
_SECRETS_BYTES = 2 * 1024 * 1024
_EPOCH = "SOURCE_DATE_EPOCH"


def run(arguments: Namespace) -> int | Coroutine[Any, Any, int]:
    """Build, and print the image's id."""
    wished = wish(arguments)
    progress = make_progress("quiet" if arguments.quiet else arguments.progress)
    connection = None if arguments.node else local.connect(arguments.host)
    if connection is None:
        return _run_elsewhere(arguments, wished, progress)
    return _finish(arguments, local.build_here(connection, wished, progress))


async def _run_elsewhere(arguments: Namespace, wished: Build, progress: Progress | None) -> int:
    from orch_cli.build.relayed import build_through_manager
    from orch_cli.connection import control

    async with control(arguments.host) as stub:
        return _finish(arguments, await build_through_manager(stub, wished, arguments.node, progress))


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


def wish(arguments: Namespace) -> Build:
    """What the arguments ask for.

    Raises:
        CliError: a file that they name cannot be read.
        UsageError: they make no sense.
    """
    if arguments.path == "-":
        if arguments.file:
            raise UsageError("--file does not go with -", "the Dockerfile comes from standard input", "leave out one")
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
        **(_rare(arguments) if arguments.ssh or arguments.add_host or arguments.shm_size or arguments.ulimit else {}),
    )


def _rare(arguments: Namespace) -> dict[str, Any]:
    """Options whose reading takes modules that a plain build does without."""
    from orch_cli.build.ssh import read_agents
    from orch_compose.syntax.short_forms import parse_extra_host
    from orch_compose.syntax.units import parse_size_bytes

    try:
        return {
            "agents": read_agents(arguments.ssh),
            "hosts": dict(parse_extra_host(text) for text in arguments.add_host),
            "shm_bytes": parse_size_bytes(arguments.shm_size) if arguments.shm_size else None,
            "ulimits": dict(_ulimit(text) for text in arguments.ulimit),
        }
    except ValueError as error:
        raise UsageError("cannot understand the options of the build", str(error), "see orch build --help") from error


def _ulimit(text: str) -> tuple[str, list[int]]:
    name, _, value = text.partition("=")
    soft, _, hard = value.partition(":")
    try:
        return name, [int(soft), int(hard or soft)]
    except ValueError:
        raise ValueError(f"--ulimit {text} is no limit; write NAME=SOFT or NAME=SOFT:HARD") from None


def _split(values: list[str]) -> list[str]:
    return [word for text in values for word in text.split(",") if word]


def _cache_image(text: str) -> str:
    """An image's name, also in the form of docker buildx: ``type=registry,ref=NAME``."""
    if "=" not in text:
        return text
    options = dict(item.partition("=")[::2] for item in text.split(","))
    if options.get("type") != "registry" or not options.get("ref"):
        raise UsageError(f"--cache-from {text}", "images alone are caches", "write --cache-from NAME:TAG")
    return options["ref"]


def _named(text: str) -> tuple[str, str]:
    name, value = _pair(text, "build context")
    if value.startswith(IMAGE) or is_remote(value):
        return name, value
    if "://" in value or not value:
        why = "a context is a folder, a Git URL or an image"
        raise UsageError(f"--build-context {text}", why, f"write NAME=FOLDER or NAME={IMAGE}IMAGE")
    return name, os.path.abspath(value)


def _dockerfile(path: str, context: str) -> tuple[str, str]:
    """The Dockerfile's path, relative to the working folder as docker's; or its text from standard input."""
    if not path:
        return "", ""
    if path == "-":
        return "", _standard_input()
    inside = os.path.join(context, path)
    return os.path.abspath(inside if not os.path.isfile(path) and os.path.isfile(inside) else path), ""


def _standard_input() -> str:
    """The Dockerfile that stands there."""
    data = sys.stdin.buffer.read(DOCKERFILE_BYTES_MAX + 1)
    if len(data) > DOCKERFILE_BYTES_MAX:
        raise UsageError("cannot build with standard input", "it is larger than 1 MiB", "give a Dockerfile")
    return check_text(data, "standard input")


def _pair(text: str, what: str) -> tuple[str, str]:
    name, _, value = text.partition("=")
    if not name:
        raise UsageError(f"cannot read the {what} {text!r}", "the name is missing", "write NAME=VALUE")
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
    """The contents of ``--secret``, by id."""
    result = {}
    for text in values:
        options = dict(item.partition("=")[::2] for item in text.split(","))
        path = options.pop("src", "") or options.pop("source", "")
        identifier, variable, kind = options.pop("id", ""), options.pop("env", ""), options.pop("type", "")
        if options or not identifier or (path and variable) or kind not in ("", "file", "env"):
            raise UsageError(
                f"--secret {text} is not understood", "", "write id=ID,src=FILE or id=ID,env=NAME or id=ID alone"
            )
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
        raise UsageError("the secrets are too large", f"together {_SECRETS_BYTES} bytes are the most", "give less")
    return result
