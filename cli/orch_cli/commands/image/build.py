"""``orch image build`` and ``orch build``: builds an image from a Dockerfile."""

import argparse
import asyncio
import os
import sys
from collections.abc import Coroutine
from functools import partial
from pathlib import Path
from typing import Any, Final

import orch
from orch_cli.connection import connect
from orch_cli.errors import EXIT_OK, CliError, UsageError, path_errors
from orch_cli.handler import CommandHandler
from orch_cli.options.nodes import add_target_node
from orch_cli.options.values import parse_pairs, parse_variables, split_pairs
from orch_cli.output.builds import build_display
from orch_compose.syntax.short_forms import parse_extra_host
from orch_model.builds.caches import cache_reference
from orch_model.builds.session import DOCKERFILE_BYTES_MAX
from orch_model.builds.spec import IMAGE, decode_dockerfile, is_remote
from orch_support.units import parse_size_bytes

_SECRET_BYTES = 500 * 1024
_SECRETS_BYTES = 2 * 1024 * 1024
_EPOCH = "SOURCE_DATE_EPOCH"
_STYLES = ("auto", "plain", "tty", "quiet")


def configure(parser: argparse.ArgumentParser) -> None:
    """Adds the build options to a parser."""
    add = parser.add_argument
    repeatable = partial(add, action="append", default=[])
    path_help = "build context (default: the current directory); - reads a Dockerfile from stdin, with no context"
    add("path", metavar="PATH", nargs="?", default=".", help=path_help)
    repeatable("-t", "--tag", metavar="NAME[:TAG]", help="name of the image (repeatable)")
    file_help = "path of the Dockerfile, or - for stdin (default: PATH/Dockerfile)"
    add("-f", "--file", default="", metavar="FILE", help=file_help)
    repeatable("--build-arg", metavar="NAME=VALUE", help="set an ARG; NAME alone takes the value from the environment")
    repeatable("--label", metavar="NAME=VALUE", help="set a label on the image")
    secret_help = "secret for RUN --mount=type=secret (default source: the variable or file named ID)"  # noqa: S105
    repeatable("--secret", metavar="id=ID[,src=FILE|,env=NAME]", help=secret_help)
    add("--target", default="", metavar="STAGE", help="build up to this stage")
    network_help = "network mode for RUN: default, host or none"
    add("--network", default="", metavar="MODE", choices=("default", "host", "none"), help=network_help)
    repeatable("--platform", metavar="OS/ARCH,...", help="target platforms (default: the node's); several need --push")
    add("--push", action="store_true", help="push the image to the registry in each of its names")
    add("--no-cache", action="store_true", help="do not use the build cache")
    repeatable("--no-cache-filter", metavar="STAGE", help="do not use the cache for this stage (repeatable)")
    repeatable("--cache-from", metavar="NAME", help="reuse the steps of a shared cache or an image")
    repeatable("--cache-to", metavar="NAME", help="write a shared cache with every stage to a registry")
    add("--pull", action="store_true", help="always check for newer base images")
    repeatable("--build-context", metavar="NAME=PATH", help="additional context: a directory or docker-image://IMAGE")
    repeatable("--ssh", metavar="default|ID[=SOCKET]", help="forward an SSH agent to RUN --mount=type=ssh")
    repeatable("--add-host", metavar="NAME:ADDRESS", help="add an entry to /etc/hosts for RUN")
    add("--shm-size", default="", metavar="SIZE", help="size of /dev/shm for RUN, such as 64m")
    repeatable("--ulimit", metavar="NAME=SOFT[:HARD]", help="set a resource limit for RUN")
    repeatable("--allow", metavar="security.insecure", help="permit RUN --security=insecure (administrators only)")
    add("--progress", default="", metavar="HOW", choices=_STYLES, help=f"progress style: {', '.join(_STYLES)}")
    add("--iidfile", default="", metavar="FILE", help="write the image ID to this file")
    add("-q", "--quiet", action="store_true", help="print only the image ID")
    add_target_node(parser)


def _run(arguments: argparse.Namespace) -> Coroutine[Any, Any, int]:
    # Read standard input before the event loop starts, because after that Ctrl-C cannot interrupt a blocking read.
    return _build(arguments, build_spec(arguments))


async def _build(arguments: argparse.Namespace, build: orch.Build) -> int:
    with build_display("quiet" if arguments.quiet else arguments.progress) as show:
        result = None if arguments.node else await orch.build_locally(build, arguments.host, on_event=show)
        if result is None:
            async with connect(arguments) as cluster:
                result = await cluster.images.build(build, node=arguments.node, on_event=show)
    # A multi-platform build is identified by its digest, because an image ID covers only one platform.
    identifier = result.digest if len(build.platforms) > 1 else result.image_id
    print(identifier)
    if arguments.iidfile:
        with path_errors(f"write {arguments.iidfile}"):
            await asyncio.to_thread(Path(arguments.iidfile).write_text, identifier)
    return EXIT_OK


def build_spec(arguments: argparse.Namespace) -> orch.Build:
    """Converts the arguments of ``orch build`` into a build request, reading its secrets and standard input.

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
        context = ""
        dockerfile = ""
        inline = _standard_input()
    elif is_remote(arguments.path):
        context = arguments.path
        dockerfile, inline = ("", _standard_input()) if arguments.file == "-" else (arguments.file, "")
    else:
        context = os.path.abspath(arguments.path)
        dockerfile, inline = _dockerfile(arguments.file, context)
    try:
        hosts = dict(map(parse_extra_host, arguments.add_host))
        shm_bytes = parse_size_bytes(arguments.shm_size) if arguments.shm_size else 0
        ulimits = dict(map(_ulimit, arguments.ulimit))
    except ValueError as error:
        raise UsageError("invalid build options", str(error), "see orch build --help") from error
    inherited = [_EPOCH] if os.environ.get(_EPOCH) else []
    return orch.Build(
        context,
        image=arguments.tag[0] if arguments.tag else "",
        tags=arguments.tag[1:],
        dockerfile=dockerfile,
        inline=inline,
        secrets=_secrets(arguments.secret),
        named={
            name: _named(name, value) for name, value in parse_pairs(arguments.build_context, "build context").items()
        },
        build_args=parse_variables(inherited + arguments.build_arg, "build argument"),
        labels=parse_pairs(arguments.label, "label"),
        target=arguments.target,
        network=arguments.network,
        platforms=_split(arguments.platform),
        push=arguments.push,
        no_cache=arguments.no_cache,
        no_cache_stages=_split(arguments.no_cache_filter),
        cache_from=_caches("--cache-from", arguments.cache_from),
        cache_to=_caches("--cache-to", arguments.cache_to),
        pull=arguments.pull,
        allow=_split(arguments.allow),
        agents={name or "default": path for name, _, path in (text.partition("=") for text in arguments.ssh)},
        hosts=hosts,
        shm_bytes=shm_bytes,
        ulimits=ulimits,
    )


def _ulimit(text: str) -> tuple[str, list[int]]:
    name, _, value = text.partition("=")
    soft, _, hard = value.partition(":")
    try:
        return name, [int(soft), int(hard or soft)]
    except ValueError:
        raise ValueError(f"--ulimit {text} is not a valid limit; use NAME=SOFT or NAME=SOFT:HARD") from None


def _split(values: list[str]) -> list[str]:
    return [word for text in values for word in text.split(",") if word]


def _caches(flag: str, values: list[str]) -> list[str]:
    names = []
    for text in values:
        try:
            names.append(cache_reference(text))
        except ValueError as error:
            raise UsageError(f"cannot use {flag} {text}", *error.args) from error
    return [name for name in names if name]


def _named(name: str, value: str) -> str:
    if value.startswith(IMAGE) or is_remote(value):
        return value
    if "://" in value or not value:
        why = "a context must be a directory, a Git URL or an image"
        raise UsageError(f"--build-context {name}={value}", why, f"use NAME=DIRECTORY or NAME={IMAGE}IMAGE")
    return os.path.abspath(value)


def _dockerfile(path: str, context: str) -> tuple[str, str]:
    """Resolves ``--file`` to (absolute path of the Dockerfile, text of a Dockerfile on standard input).

    At most one of the two is set. As in Docker, a relative path is looked up in the working directory first, and then
    in the build context.
    """
    if not path:
        return "", ""
    if path == "-":
        return "", _standard_input()
    inside = os.path.join(context, path)
    if not os.path.isfile(path) and os.path.isfile(inside):
        path = inside
    return os.path.abspath(path), ""


def _standard_input() -> str:
    """Reads a Dockerfile from standard input."""
    data = sys.stdin.buffer.read(DOCKERFILE_BYTES_MAX + 1)
    if len(data) > DOCKERFILE_BYTES_MAX:
        raise UsageError("cannot build with standard input", "it is larger than 1 MiB", "pass a Dockerfile")
    try:
        return decode_dockerfile(data)
    except ValueError as error:
        raise CliError("cannot build with standard input", *error.args) from error


def _secrets(values: list[str]) -> dict[str, bytes]:
    """Reads each build secret (``--secret``) from its file or variable, and returns the data by secret ID."""
    result = {}
    for text in values:
        options = split_pairs(text.split(","))
        path = options.pop("src", "") or options.pop("source", "")
        identifier = options.pop("id", "")
        variable = options.pop("env", "")
        kind = options.pop("type", "")
        has_unknown_option = bool(options) or kind not in ("", "file", "env")
        is_malformed = has_unknown_option or not identifier or (path and variable)
        if is_malformed:
            raise UsageError(f"invalid --secret {text}", "", "use id=ID,src=FILE or id=ID,env=NAME or id=ID")
        if kind == "env" and path:  # with type=env, src names a variable
            path, variable = "", path
        if not path and not variable:
            path, variable = ("", identifier) if identifier in os.environ else (identifier, "")
        if variable and variable not in os.environ:
            raise UsageError(f"--secret {text}", f"the variable {variable} is not set", "set it, or use src=FILE")
        result[identifier] = os.environ[variable].encode() if variable else _read_secret(path)
    if sum(map(len, result.values())) > _SECRETS_BYTES:
        raise UsageError(
            "the secrets are too large",
            f"the limit is {_SECRETS_BYTES} bytes in total",
            "pass fewer or smaller secrets",
        )
    return result


def _read_secret(path: str) -> bytes:
    with path_errors(f"read {path}"), open(path, "rb") as file:
        data = file.read(_SECRET_BYTES + 1)
    if len(data) > _SECRET_BYTES:
        raise CliError(f"cannot use {path}", f"it is larger than {_SECRET_BYTES} bytes", "use a smaller file")
    return data


BUILD: Final = CommandHandler(configure, _run)
