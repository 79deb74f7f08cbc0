"""Processes that serve a playground on the host's loopback address, until it is removed."""

from __future__ import annotations

import subprocess
from collections.abc import Sequence
from contextlib import suppress
from socket import socket
from typing import Literal, get_args

from orch_playground.layout import Layout
from orch_playground.processes import ProcessId, identify

Name = Literal["page", "routes"]


def start(layout: Layout, name: Name, command: Sequence[str], sockets: Sequence[socket]) -> None:
    """Starts a process that inherits listening sockets, the first also as standard input. Needs `record.lock`."""
    numbers = [each.fileno() for each in sockets]
    with (layout.state_root / f"{name}.log").open("ab") as log:
        process = subprocess.Popen(
            command, stdin=numbers[0], pass_fds=numbers, stdout=log, stderr=log, cwd="/", start_new_session=True
        )
    if identity := identify(process.pid):
        text = f"{identity.pid} {identity.start_time} {sockets[0].getsockname()[1]}"
        (layout.run_root / name).write_text(text, encoding="ascii")


def port(layout: Layout, name: Name) -> int:
    """Returns the port of a process's first socket, or 0 if it is not running."""
    return running[1] if (running := _running(layout, name)) else 0


def stop_all(layout: Layout) -> None:
    """Kills the processes."""
    for name in get_args(Name):
        if running := _running(layout, name):
            running[0].kill()


def _running(layout: Layout, name: Name) -> tuple[ProcessId, int] | None:
    with suppress(FileNotFoundError, ValueError):
        pid, start_time, number = map(int, (layout.run_root / name).read_text(encoding="ascii").split())
        if (identity := ProcessId(pid, start_time)).is_alive():
            return identity, number
    return None
