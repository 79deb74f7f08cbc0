"""Serves the web UI for a playground on the host's loopback address.

Each manager's own web UI listens on the loopback address of its node's network namespace, which no browser can reach.
So one process on the host serves the web UI through the sockets of all managers, and keeps working if any one manager
is lost.
"""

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
    """Returns the layout of the playground to which a manager's socket belongs, or None if there is none.

    It also returns None if this process itself runs on one of that playground's nodes.
    """
    if name := playground_name(manager_socket):
        with suppress(NotFound, OSError):
            return record.load(name).layout
    return None


def start(layout: Layout) -> str:
    """Starts a playground's web UI in the background, unless it is already running, and returns its URL."""
    with record.lock(layout):
        port = host_process.port(layout, "page")
        if not port:
            command = web_ui_command("--sockets", *(str(node.manager_socket) for node in layout.nodes))
            with socket.create_server(("127.0.0.1", 0)) as listening:
                port = listening.getsockname()[1]
                host_process.start(layout, "page", command, listening)
    return f"http://127.0.0.1:{port}"
