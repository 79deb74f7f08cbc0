"""``orch run``, ``start``, ``stop`` and ``rm``: containers outside any service."""

from __future__ import annotations

import argparse
import asyncio
import os
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from functools import partial
from typing import Final

from orch._standalone.container import (
    EXIT_NOT_RUN,
    ContainerNotStarted,
    StandaloneContainer,
    create_container,
    find_standalone,
    watch_container,
)
from orch_cli.connection import control
from orch_cli.containers.keys import DetachKeys, parse_keys
from orch_cli.containers.run_options import add_run_options, create_request
from orch_cli.containers.session import AttachSession, forward_output
from orch_cli.containers.stream import TaskStream, task_stream
from orch_cli.containers.terminal import forwarding_signals, terminal_size
from orch_cli.errors import EXIT_OK, CliError, UsageError
from orch_cli.handler import CommandHandler
from orch_cli.queries import for_each, get, note
from orch_docker.documents import Document, InvalidDocumentError
from orch_docker.standalone import random_name, read_standalone_spec
from orch_proto.control_pb2 import ExecStart
from orch_proto.node_pb2 import AttachCall, RelayCall, RelayInput
from orch_proto.objects_pb2 import Node
from orch_proto.types_pb2 import OBJECT_KIND_NODE
from orch_rpc.errors import OrchError, Unavailable

#: The client gives up on a container that has ignored this many signals.
_MAX_SIGNALS: Final = 3
_DETACHED: Final = -1


def _configure_run(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--name", default="", help="the container's name, which is also its DNS name")
    parser.add_argument("--node", default="", help="run on this node (default: the scheduler chooses)")
    parser.add_argument("--pull", choices=("missing", "always", "never"), default="", help="when to pull the image")
    parser.add_argument("--detach-keys", default="ctrl-p,ctrl-q", metavar="KEYS", help="key sequence for detaching")
    add_run_options(parser)


async def _run(arguments: argparse.Namespace) -> int:
    try:
        return await _create_and_start(arguments)
    except InvalidDocumentError as error:
        raise CliError("cannot create the container", str(error), status=EXIT_NOT_RUN) from error
    except (CliError, OrchError) as error:
        status = error.exit_code if isinstance(error, ContainerNotStarted) else EXIT_NOT_RUN
        raise CliError(error.what, error.why, error.advice, status=status) from error


async def _create_and_start(arguments: argparse.Namespace) -> int:
    if arguments.tty and arguments.interactive and not arguments.detach and not os.isatty(0):
        raise UsageError("-t needs a terminal", "standard input is not a terminal", "omit -t")
    keys, body = DetachKeys(parse_keys(arguments.detach_keys)), Document(create_request(arguments))
    async with control(arguments.host) as stub:
        node = await get(stub, OBJECT_KIND_NODE, arguments.node) if arguments.node else Node()
        assert isinstance(node, Node)
        spec, warnings = read_standalone_spec(body, arguments.name or random_name(), node.id)
        spec.task.container.pull_policy = arguments.pull
        for warning in warnings:
            note(f"warning: {warning}")
        async with create_container(stub, spec) as container:
            for warning in container.warnings:
                note(f"warning: {warning}")
            if arguments.detach:
                await container.start()
                print(container.service.id)
                return EXIT_OK
            rows, columns = terminal_size()
            call = RelayCall(attach=AttachCall(rows=rows, columns=columns, no_stdin=not arguments.interactive))
            start = ExecStart(target=container.task.id, task_call=call)
            try:
                async with task_stream(stub, start, f"attach to {container.name}") as stream:
                    status = await _run_attached(container, stream, keys)
            except Unavailable as error:
                advice = f"the container may still be running; reconnect with `orch attach {container.name}`"
                raise CliError(error.what, error.why, advice) from error
            if status == _DETACHED:
                note(f"detached from {container.name}; stop it with: orch stop {container.name}")
                return EXIT_OK
            await container.wait_for_auto_removal()
            return status


async def _run_attached(container: StandaloneContainer, stream: TaskStream, keys: DetachKeys) -> int:
    streams = (await anext(stream.outputs())).attached
    await container.start()
    signals: list[int] = []

    def forward_signal(number: int) -> None:
        signals.append(number)
        stream.send_now(RelayInput(detach=True) if len(signals) >= _MAX_SIGNALS else RelayInput(signal=number))

    with ExitStack() as stack:
        stack.enter_context(forwarding_signals(forward_signal))
        session = AttachSession(stream, keys, stack, at_end=RelayInput(end_of_data=True))
        session.start(streams)
        try:
            status = await forward_output(stream, detached_status=_DETACHED)
        finally:
            if session.input_task is not None:
                session.input_task.cancel()
                await asyncio.wait({session.input_task})
    if status == _DETACHED and len(signals) >= _MAX_SIGNALS:
        raise CliError(f"{container.name} is still running", "it ignores signals", f"use orch rm -f {container.name}")
    return status


def _configure_containers(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("containers", metavar="CONTAINER", nargs="+", help="name or ID of a container from orch run")


def _configure_stop(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("-t", "--timeout", type=int, metavar="SECONDS", help="time to wait before killing it")
    _configure_containers(parser)


def _configure_rm(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("-f", "--force", action="store_true", help="kill the container if it is running")
    _configure_containers(parser)


async def _for_each_container(
    operation: Callable[[StandaloneContainer, argparse.Namespace], Awaitable[None]], arguments: argparse.Namespace
) -> int:
    async with control(arguments.host) as stub:

        async def apply(reference: str) -> None:
            container_id = await find_standalone(stub, reference)
            if not container_id:
                raise CliError(
                    f"cannot find container '{reference}'",
                    "no container from orch run has this name or ID",
                    "list them with orch ps -a; for a service, use orch service scale or orch service rm",
                )
            async with watch_container(stub, container_id) as container:
                await operation(container, arguments)
            print(reference)

        return await for_each(arguments.containers, apply)


RUN: Final = CommandHandler(_configure_run, _run, options_first=True)
START: Final = CommandHandler(_configure_containers, partial(_for_each_container, lambda item, _: item.start()))
STOP: Final = CommandHandler(
    _configure_stop, partial(_for_each_container, lambda item, given: item.stop(given.timeout))
)
RM: Final = CommandHandler(
    _configure_rm, partial(_for_each_container, lambda item, given: item.remove(force=given.force))
)
