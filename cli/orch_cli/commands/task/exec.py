"""``orch exec``: runs a command in a running task."""

import argparse
import asyncio
import os
import signal
from contextlib import nullcontext
from typing import Final

import orch
from orch_cli.connection import connect
from orch_cli.containers.keys import add_detach_keys, detach_keys_of
from orch_cli.containers.session import forward_streams
from orch_cli.errors import EXIT_OK, UsageError, note
from orch_cli.handler import CommandHandler
from orch_cli.options.values import parse_variables
from orch_cli.terminal import forwarding_signals, terminal_size, write_output

#: After this many Ctrl-C presses, the client stops waiting for a command that ignores them.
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
    add_detach_keys(parser)
    parser.add_argument(
        "target", metavar="SERVICE|TASK", help="task name (web.2), task ID, or a service for its first task"
    )
    parser.add_argument("command", metavar="COMMAND", nargs=argparse.REMAINDER, help="the command and its arguments")


async def _run_exec(arguments: argparse.Namespace) -> int:
    command = arguments.command[1:] if arguments.command[:1] == ["--"] else arguments.command
    if not command:
        raise UsageError("no command was given", "expected one after the task", "for example: `orch exec web ls -l`")
    if command[0].startswith("-") and "--" in command:  # as in `kubectl exec web -it -- sh`
        advice = "put the options first, as in `orch exec -it shop_web sh`"
        raise UsageError(f"cannot run {command[0]!r}", "everything after the task is the command", advice)
    if arguments.detach and (arguments.interactive or arguments.tty):
        raise UsageError(
            "--detach cannot be combined with -i or -t", "a detached command has no input", "remove those options"
        )
    on_terminal = os.isatty(0)
    needs_terminal = arguments.tty and arguments.interactive
    if needs_terminal and not on_terminal:
        raise UsageError("-t needs a terminal", "standard input is not a terminal", "omit -t")
    if arguments.workdir and not arguments.workdir.startswith("/"):
        raise UsageError(
            f"invalid --workdir {arguments.workdir!r}",
            "it must be an absolute path in the container",
            "start it with /",
        )

    keys = detach_keys_of(arguments)
    env = parse_variables(arguments.env, "variable")
    if arguments.tty and os.environ.get("TERM"):
        env.setdefault("TERM", os.environ["TERM"])
    async with (
        connect(arguments) as cluster,
        cluster.tasks.spawn(
            arguments.target,
            command,
            env=env,
            user=arguments.user,
            working_dir=arguments.workdir,
            stdin=arguments.interactive,
            tty=arguments.tty,
            size=terminal_size() if arguments.tty else (0, 0),
        ) as process,
    ):
        if arguments.detach:
            write_output(b"", await process.wait_until_started())
            process.detach()
            return await process.wait() or EXIT_OK
        with nullcontext() if arguments.tty and on_terminal else forwarding_signals(_SignalForwarder(process).forward):
            return await forward_streams(process, keys) or EXIT_OK


class _SignalForwarder:
    """Forwards the signals that ``orch exec`` receives to the command in the task.

    If the user presses Ctrl-C repeatedly, it cancels the session, which stops a command that ignores SIGINT.
    """

    def __init__(self, process: orch.Process) -> None:
        self._process = process
        self._interrupts = 0
        self._task = asyncio.current_task()

    def forward(self, number: int) -> None:
        if number == signal.SIGINT:
            self._interrupts += 1
        if self._interrupts >= _MAX_INTERRUPTS and self._task is not None:
            note("orch: interrupted; stopping the command in the task")
            self._task.cancel()
        self._process.send_signal(number)


EXEC: Final = CommandHandler(_configure_exec, _run_exec, options_first=True)
