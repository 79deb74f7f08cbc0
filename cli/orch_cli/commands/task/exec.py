"""``orch exec``: runs a command in a running task."""

from __future__ import annotations

import argparse
import asyncio
import os
import signal
import sys
from contextlib import ExitStack
from typing import Final

from orch_cli.connection import control
from orch_cli.containers.keys import DetachKeys, parse_keys
from orch_cli.containers.session import forward_input, forward_output, send_size
from orch_cli.containers.stream import TaskStream, task_stream
from orch_cli.containers.terminal import forwarding_signals, on_resize, raw_terminal, terminal_size, write_output
from orch_cli.errors import EXIT_OK, UsageError
from orch_cli.handler import CommandHandler
from orch_proto.control_pb2 import ExecStart
from orch_proto.node_pb2 import ExecCall, RelayInput

#: The client gives up on a command that has ignored this many Ctrl-C presses.
_MAX_INTERRUPTS = 3


def _configure_exec(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("-i", "--interactive", action="store_true", help="send standard input to the command")
    parser.add_argument("-t", "--tty", action="store_true", help="allocate a pseudo-terminal")
    parser.add_argument("-d", "--detach", action="store_true", help="run the command in the background")
    parser.add_argument("-u", "--user", default="", metavar="USER[:GROUP]", help="run as this user")
    parser.add_argument("-w", "--workdir", default="", metavar="DIR", help="working directory in the container")
    parser.add_argument(
        "-e", "--env", action="append", default=[], metavar="NAME=VALUE", help="set an environment variable"
    )
    parser.add_argument("--detach-keys", default="ctrl-p,ctrl-q", metavar="KEYS", help="key sequence for detaching")
    parser.add_argument(
        "target", metavar="SERVICE|TASK", help="task name (web.2), task ID, or a service for its first task"
    )
    parser.add_argument("command", metavar="COMMAND", nargs=argparse.REMAINDER, help="the program and its arguments")


async def _run_exec(arguments: argparse.Namespace) -> int:
    command = arguments.command[1:] if arguments.command[:1] == ["--"] else arguments.command
    if not command:
        raise UsageError("no command was given", "expected one after the task", "for example: `orch exec web ls -l`")
    if arguments.detach and (arguments.interactive or arguments.tty):
        raise UsageError(
            "--detach cannot be combined with -i or -t", "a detached command has no input", "remove those options"
        )
    on_terminal = os.isatty(0)
    if arguments.tty and arguments.interactive and not on_terminal:
        raise UsageError("-t needs a terminal", "standard input is not a terminal", "omit -t")
    if arguments.workdir and not arguments.workdir.startswith("/"):
        raise UsageError(
            f"invalid --workdir {arguments.workdir!r}",
            "it must be an absolute path in the container",
            "start it with /",
        )

    keys = DetachKeys(parse_keys(arguments.detach_keys))
    rows, columns = terminal_size() if arguments.tty else (0, 0)
    call = ExecCall(
        command=command,
        env=[_variable(text) for text in arguments.env] + _term_variable(arguments),
        user=arguments.user,
        working_dir=arguments.workdir,
        tty=arguments.tty,
        interactive=arguments.interactive,
        rows=rows,
        columns=columns,
    )
    async with control(arguments.host) as stub:
        action = f"run a command in {arguments.target}"
        async with task_stream(stub, ExecStart(target=arguments.target, call=call), action) as stream:
            if arguments.detach:
                return await _run_detached(stream)
            return await _run_attached(stream, call, keys)


def _variable(text: str) -> str:
    """Returns ``NAME=value``. As in Docker, a bare name takes its value from the client's environment."""
    name, equals, _ = text.partition("=")
    if not name:
        raise UsageError(f"invalid variable {text!r}", "its name is missing", "use -e NAME=value")
    return text if equals else f"{name}={os.environ.get(name, '')}"


def _term_variable(arguments: argparse.Namespace) -> list[str]:
    has_term = any(text.startswith("TERM=") for text in arguments.env)
    kind = os.environ.get("TERM", "")
    return [f"TERM={kind}"] if arguments.tty and kind and not has_term else []


async def _run_detached(stream: TaskStream) -> int:
    """Waits for the command to start, then detaches."""
    status = EXIT_OK
    async for output in stream.outputs():
        which = output.WhichOneof("output")
        if which == "ready":
            await stream.send(RelayInput(detach=True))
        elif which == "exec_output":
            write_output(b"", output.exec_output.stderr)
        elif which == "result" and output.result.HasField("exit_code"):
            status = output.result.exit_code
    return status


async def _run_attached(stream: TaskStream, call: ExecCall, keys: DetachKeys) -> int:
    """Forwards input, output and signals until the command exits or the user detaches."""
    with ExitStack() as stack:
        if call.tty and os.isatty(0):
            stack.enter_context(on_resize(lambda: send_size(stream)))
            if call.interactive:
                stack.enter_context(raw_terminal(0))
        else:
            stack.enter_context(forwarding_signals(_SignalForwarder(stream).forward))
        input_task = None
        if call.interactive:
            at_end = RelayInput(end_of_data=True)
            input_task = asyncio.create_task(forward_input(stream, keys if call.tty else None, at_end))
        try:
            return await forward_output(stream)
        finally:
            if input_task is not None:
                input_task.cancel()
                await asyncio.wait({input_task})


class _SignalForwarder:
    """A signal handler that forwards signals, and cancels the session after repeated Ctrl-C presses."""

    def __init__(self, stream: TaskStream) -> None:
        self._stream = stream
        self._interrupts = 0
        self._task = asyncio.current_task()

    def forward(self, number: int) -> None:

        self._interrupts += number == signal.SIGINT
        if self._interrupts >= _MAX_INTERRUPTS and self._task is not None:
            print("orch: interrupted; stopping the command in the task", file=sys.stderr)
            self._task.cancel()
        self._stream.send_now(RelayInput(signal=number))


EXEC: Final = CommandHandler(_configure_exec, _run_exec, options_first=True)
