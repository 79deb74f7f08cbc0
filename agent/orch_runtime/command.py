"""The `orch-runtime` debugging tool, which starts a keeper (the container shim) or talks to a running supervisor.

The exit code is 0 on success, 1 on failure and 2 for a usage error. `exec` returns the exit code of the command that it
ran.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

from msgspec import to_builtins

from orch_kernel import KernelError
from orch_runtime.client import RuntimeClient
from orch_runtime.daemon import keeper_argv
from orch_runtime.errors import RuntimeFailure, StartFailed
from orch_runtime.names import DEFAULT_POOL_SIZE, SOCKET_NAME, STATUS_EXITED

DEFAULT_ROOT = "/run/orch/runtime"
DEFAULT_CGROUP_PARENT = "/orch/runtime"


def _signal(text: str) -> int:
    name = "SIG" + text.upper().removeprefix("SIG")
    if name in signal.Signals.__members__:
        return int(signal.Signals[name])
    return int(text)


def _kill(client: RuntimeClient, arguments: argparse.Namespace) -> int:
    client.kill(arguments.id, arguments.signal, all_processes=arguments.all)
    return 0


def _delete(client: RuntimeClient, arguments: argparse.Namespace) -> int:
    client.delete(arguments.id, force=arguments.force)
    return 0


def _exec(client: RuntimeClient, arguments: argparse.Namespace) -> int:
    result = client.exec(
        arguments.id,
        arguments.args,
        env=arguments.env,
        cwd=arguments.cwd,
        user=arguments.user,
        timeout_ms=int(arguments.timeout * 1000),
        max_output_bytes=1 << 20,
    )
    sys.stdout.write(result.output)
    if result.timed_out:
        sys.stderr.write(f"orch-runtime: killed after {arguments.timeout:g} s\n")
    return result.exit_code


def _list(client: RuntimeClient, arguments: argparse.Namespace) -> int:
    states = client.list()
    if arguments.format == "json":
        print(json.dumps(to_builtins(states)))
        return 0
    print(f"{'ID':<28} {'PID':>8} {'STATUS':<9} {'EXIT':>4}")
    for state in states:
        code = str(state.exit_code) if state.status == STATUS_EXITED else ""
        print(f"{state.id:<28} {state.pid:>8} {state.status:<9} {code:>4}")
    return 0


def _stats(client: RuntimeClient, arguments: argparse.Namespace) -> int:
    print(json.dumps(to_builtins(client.stats(arguments.ids or None)), indent=2))
    return 0


def _version(client: RuntimeClient, _arguments: argparse.Namespace) -> int:
    print(json.dumps(dict(client.version()), indent=2))
    return 0


def _pause(client: RuntimeClient, arguments: argparse.Namespace) -> int:
    client.pause(arguments.id)
    return 0


def _resume(client: RuntimeClient, arguments: argparse.Namespace) -> int:
    client.resume(arguments.id)
    return 0


def _shutdown(client: RuntimeClient, arguments: argparse.Namespace) -> int:
    client.shutdown(force=arguments.force)
    return 0


Command = Callable[[RuntimeClient, argparse.Namespace], int]


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="orch-runtime", description="The container runtime of orch.")
    parser.add_argument("--root", default=DEFAULT_ROOT, help=f"state directory of the shim (default {DEFAULT_ROOT})")
    commands = parser.add_subparsers(dest="command", required=True, metavar="COMMAND")

    def add(name: str, command: Command | None, text: str, *, container: bool = True) -> argparse.ArgumentParser:
        sub = commands.add_parser(name, help=text, description=text)
        sub.set_defaults(call=command)
        if container:
            sub.add_argument("id", help="container id")
        return sub

    keeper = add("keeper", None, "run the container shim and its supervisor in the foreground", container=False)
    keeper.add_argument("--cgroup-parent", default=DEFAULT_CGROUP_PARENT)
    keeper.add_argument("--pool", type=int, default=DEFAULT_POOL_SIZE, help="number of pre-forked children")
    kill = add("kill", _kill, "send a signal")
    kill.add_argument("signal", nargs="?", default="TERM", type=_signal)
    kill.add_argument("--all", "-a", action="store_true", help="signal all processes in the container")
    add("delete", _delete, "delete an exited container").add_argument("--force", "-f", action="store_true")
    execute = add("exec", _exec, "run a command in a container")
    execute.add_argument("--user", "-u", default="")
    execute.add_argument("--cwd", default="")
    execute.add_argument("--env", "-e", action="append", default=[])
    execute.add_argument("--timeout", type=float, default=3600.0, help="seconds")
    execute.add_argument("args", nargs=argparse.REMAINDER)
    add("list", _list, "list containers", container=False).add_argument(
        "--format", choices=("table", "json"), default="table"
    )
    add("stats", _stats, "print resource usage as JSON", container=False).add_argument("ids", nargs="*")
    add("pause", _pause, "pause a container")
    add("resume", _resume, "resume a paused container")
    add("version", _version, "print the supervisor's version and counters", container=False)
    stop = add("shutdown", _shutdown, "stop the container shim and the supervisor", container=False)
    stop.add_argument("--force", "-f", action="store_true", help="kill the containers first")
    return parser


def main(argv: Sequence[str] | None = None) -> int:
    """Runs one `orch-runtime` subcommand against the runtime in the directory `--root`, and returns the exit code."""
    arguments = _parser().parse_args(argv)
    if arguments.command == "keeper":
        command = keeper_argv(str(Path(arguments.root).absolute()), arguments.cgroup_parent, pool_size=arguments.pool)
        os.execv(command[0], command)
    call: Command = arguments.call
    try:
        with RuntimeClient(f"{arguments.root}/{SOCKET_NAME}") as client:
            return call(client, arguments)
    except StartFailed as failure:
        sys.stderr.write(f"orch-runtime: {failure}\n")
        return failure.exit_code
    except (RuntimeFailure, KernelError) as failure:
        sys.stderr.write(f"orch-runtime: {failure}\n")
        return 1
