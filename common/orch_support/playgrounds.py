"""The paths and interface names that a playground has on its host.

Commands use them to recognise a playground without importing `orch_playground`.
"""

import hashlib
import os
import socket
from pathlib import Path
from typing import Final

#: A marker file that exists in the `run_root` while ports 80 and 443 of the host's loopback addresses are forwarded to
#: the playground.
FORWARDING_FILE: Final = "forwarding"


def run_root(name: str) -> Path:
    """Returns the directory of a playground's sockets and runtime state. It has a subdirectory for each node."""
    return Path(f"/run/orch-{name}")


def host_link(name: str) -> str:
    """Returns the name of the host's end of the veth pair that connects the host to a playground."""
    # Interface names are limited to 15 characters, but playground names can have 20.
    return f"orb-{hashlib.sha256(name.encode()).hexdigest()[:6]}"


def playground_name(manager_socket: str) -> str:
    """Returns the name of the playground to which a manager's socket belongs, or "" if there is none.

    It also returns "" if this process itself runs on one of that playground's nodes.
    """
    directory = Path(os.path.realpath(manager_socket)).parent.parent
    name = directory.name.removeprefix("orch-")
    if directory != run_root(name):
        return ""
    try:
        socket.if_nametoindex(host_link(name))
    except OSError:
        return ""
    return name


def forwards_routes(name: str) -> bool:
    """Returns whether ports 80 and 443 of the host's loopback addresses are forwarded to a playground's routes."""
    return (run_root(name) / FORWARDING_FILE).exists()
