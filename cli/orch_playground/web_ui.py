"""The playground's web UI.

The managers' own web UIs are on the loopback addresses of their namespaces, where no browser reaches them. So one
process on the host serves the web UI through the sockets of all managers. It survives the loss of any of them.
"""

from __future__ import annotations

import socket
from contextlib import suppress

from orch import NotFound
from orch_playground import host_process, record
from orch_playground.layout import Layout
from orch_support.interpreter import PYTHON_MODULE
from orch_support.playgrounds import playground_name


def web_ui_command(*arguments: str) -> list[str]:
    """Returns the command that serves the web UI on the listening socket that is its standard input."""
    return [*PYTHON_MODULE, "orch_gateway.web", *arguments]


def playground_of(manager_socket: str) -> Layout | None:
    """Returns the playground that a manager belongs to, unless this process runs on one of its nodes."""
    if name := playground_name(manager_socket):
        with suppress(NotFound, OSError):
            return record.load(name).layout
    return None


def start(layout: Layout) -> str:
    """Starts the web UI in the background unless it is running, and returns its address."""
    with record.lock(layout):
        port = host_process.port(layout, "page")
        if not port:
            command = web_ui_command("--sockets", *(str(node.manager_socket) for node in layout.nodes))
            with socket.create_server(("127.0.0.1", 0)) as listening:
                port = listening.getsockname()[1]
                host_process.start(layout, "page", command, listening)
    return f"http://127.0.0.1:{port}"
