"""``orch run|start|stop|restart|rename|rm``: manages standalone containers, which belong to no service."""

import argparse
import os
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

import orch
from orch_cli.connection import apply_to_references, connect
from orch_cli.containers.keys import add_detach_keys, detach_keys_of
from orch_cli.containers.run_options import add_run_options, add_secrets, create_request
from orch_cli.containers.session import forward_streams
from orch_cli.errors import EXIT_OK, CliError, UsageError, note, warn
from orch_cli.handler import CommandHandler
from orch_cli.terminal import forwarding_signals, terminal_size
from orch_cli.workloads import suggesting_command
from orch_docker.documents import Document, InvalidDocumentError
from orch_docker.standalone import read_standalone_spec
from orch_support.detach_keys import DetachKeys

_EXIT_NOT_RUN: Final = orch.ContainerNotStartedError.exit_code
#: After this many signals, the client detaches from a container that ignores them.
_MAX_SIGNALS: Final = 3


def _configure_run(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--name", default="", help="the container's name, which is also its DNS name")
    parser.add_argument("--node", default="", help="run on this node (default: the scheduler chooses)")
    parser.add_argument(
        "--pull", choices=("missing", "always", "never"), default="", help="when to pull the image (default: missing)"
    )
    add_detach_keys(parser)
    add_run_options(parser)


async def _run(arguments: argparse.Namespace) -> int:
    try:
        return await _create_and_start(arguments)
    except InvalidDocumentError as error:
        raise CliError("cannot create the container", str(error), status=_EXIT_NOT_RUN) from error
    except (CliError, orch.OrchError) as error:
        status = error.exit_code if isinstance(error, orch.ContainerNotStartedError) else _EXIT_NOT_RUN
        raise CliError(error.what, error.why, error.advice, status=status) from error


async def _create_and_start(arguments: argparse.Namespace) -> int:
    needs_terminal = arguments.tty and arguments.interactive and not arguments.detach
    if needs_terminal and not os.isatty(0):
        raise UsageError("-t needs a terminal", "standard input is not a terminal", "omit -t")
    keys = detach_keys_of(arguments)
    body = Document(create_request(arguments))
    async with connect(arguments) as cluster:
        node_id = (await cluster.nodes.get(arguments.node)).id if arguments.node else ""
        spec, warnings = read_standalone_spec(body, arguments.name or await cluster.containers.new_name(), node_id)
        spec.task.container.pull_policy = arguments.pull
        add_secrets(arguments, spec.task.container)
        if arguments.like:
            spec = await cluster.containers.like(arguments.like, name=arguments.name, overrides=spec)
        warn(*warnings)
        async with cluster.containers.create(spec) as container:
            warn(*container.warnings)
            if arguments.detach:
                await container.start()
                print(container.id)
                return EXIT_OK
            try:
                attaching = cluster.tasks.attach(container.task.id, stdin=arguments.interactive, size=terminal_size())
                async with attaching as process:
                    status = await _run_attached(container, process, keys)
            except orch.Unavailable as error:
                advice = f"the container may still be running; reconnect with `orch attach {container.name}`"
                raise CliError(error.what, error.why, advice) from error
            if status is None:
                note(f"detached from {container.name}; stop it with: orch stop {container.name}")
                return EXIT_OK
            await container.wait_for_auto_removal()
            return status


async def _run_attached(container: orch.Container, process: orch.Process, keys: DetachKeys) -> int | None:
    await container.start()
    signals: list[int] = []

    def forward_signal(number: int) -> None:
        signals.append(number)
        if len(signals) >= _MAX_SIGNALS:
            process.detach()
        else:
            process.send_signal(number)

    with forwarding_signals(forward_signal):
        status = await forward_streams(process, keys)
    if status is None and len(signals) >= _MAX_SIGNALS:
        raise CliError(f"{container.name} is still running", "it ignores signals", f"use orch rm -f {container.name}")
    return status


def _configure_containers(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "references",
        metavar="CONTAINER",
        nargs="+",
        help="name or ID of a standalone container, as created by `orch run`",
    )


def _configure_stop(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "-t",
        "--timeout",
        type=int,
        metavar="SECONDS",
        help="seconds to wait after the stop signal before killing the container",
    )
    _configure_containers(parser)


def _grace_ms(arguments: argparse.Namespace) -> int | None:
    return None if arguments.timeout is None else int(arguments.timeout) * 1000


def _configure_rm(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("-f", "--force", action="store_true", help="kill the container if it is running")
    parser.add_argument("-v", "--volumes", action="store_true", help="also remove its anonymous volumes")
    _configure_containers(parser)


async def _for_each_container(
    verb: str, operation: Callable[[orch.Container, argparse.Namespace], Awaitable[None]], arguments: argparse.Namespace
) -> int:
    async def apply(cluster: orch.Client, reference: str) -> None:
        async with suggesting_command(cluster, verb, reference), cluster.containers.open(reference) as container:
            await operation(container, arguments)
            warn(*container.warnings)

    return await apply_to_references(apply, arguments)


def _configure_rename(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "reference", metavar="CONTAINER", help="name or ID of a standalone container, as created by `orch run`"
    )
    parser.add_argument("name", metavar="NEW_NAME", help="the new name, which is also its DNS name")


async def _rename(arguments: argparse.Namespace) -> int:
    async with connect(arguments) as cluster, cluster.containers.open(arguments.reference) as container:
        await container.rename(arguments.name)
    return EXIT_OK


RUN: Final = CommandHandler(_configure_run, _run, options_first=True)
RENAME: Final = CommandHandler(_configure_rename, _rename)
START: Final = CommandHandler(
    _configure_containers, partial(_for_each_container, "start", lambda item, _: item.start())
)
STOP: Final = CommandHandler(
    _configure_stop, partial(_for_each_container, "stop", lambda item, given: item.stop(grace_ms=_grace_ms(given)))
)
RESTART: Final = CommandHandler(
    _configure_stop,
    partial(_for_each_container, "restart", lambda item, given: item.restart(grace_ms=_grace_ms(given))),
)
RM: Final = CommandHandler(
    _configure_rm,
    partial(_for_each_container, "rm", lambda item, given: item.remove(force=given.force, volumes=given.volumes)),
)
