"""Starts and stops a playground's two background processes on the host: the web UI and the route forwarder.

Both serve on the host's loopback address, and run until the playground is removed.
"""

import subprocess
from collections.abc import Sequence
from contextlib import suppress
from socket import socket
from typing import Literal, NamedTuple, get_args

from orch_playground import record
from orch_playground.layout import Layout
from orch_playground.processes import ProcessId, identify
from orch_playground.routes import ADDRESSES_FILE
from orch_support.interpreter import PYTHON_MODULE

#: The name of a host process, where "page" is the web UI. The names are part of the names of a playground's files.
Name = Literal["page", "routes"]


class _Running(NamedTuple):
    identity: ProcessId
    port: int


def start(layout: Layout, name: Name, command: Sequence[str], listening: socket | None = None) -> None:
    """Starts one of a playground's host processes in the background, and records its PID and port.

    If `listening` is given, that socket becomes the process's standard input. The caller must hold `record.lock`.
    """
    stdin = listening.fileno() if listening else subprocess.DEVNULL
    with (layout.state_root / f"{name}.log").open("ab") as log:
        process = subprocess.Popen(command, stdin=stdin, stdout=log, stderr=log, cwd="/", start_new_session=True)
    if identity := identify(process.pid):
        number = listening.getsockname()[1] if listening else 0
        text = f"{identity.pid} {identity.start_time} {number}"
        (layout.run_root / name).write_text(text, encoding="ascii")


def follow_routes(layout: Layout) -> None:
    """Ensures that the process which forwards the host's ports 80 and 443 to a playground's routes is running.

    It also gives that process the current list of node addresses.
    """
    with record.lock(layout):
        addresses = " ".join(str(node.address) for node in layout.nodes)
        (layout.run_root / ADDRESSES_FILE).write_text(addresses, encoding="ascii")
        if not _running(layout, "routes"):
            start(layout, "routes", [*PYTHON_MODULE, "orch_playground.routes", str(layout.run_root)])


def port(layout: Layout, name: Name) -> int:
    """Returns the port on which one of a playground's host processes listens, or 0 if it is not running."""
    running = _running(layout, name)
    return running.port if running else 0


def stop_all(layout: Layout) -> None:
    """Kills a playground's background processes on the host: the web UI and the route forwarder."""
    for name in get_args(Name):
        if running := _running(layout, name):
            running.identity.kill()


def _running(layout: Layout, name: Name) -> _Running | None:
    with suppress(FileNotFoundError, ValueError):
        pid, start_time, number = map(int, (layout.run_root / name).read_text(encoding="ascii").split())
        identity = ProcessId(pid, start_time)
        if identity.is_alive():
            return _Running(identity, number)
    return None
