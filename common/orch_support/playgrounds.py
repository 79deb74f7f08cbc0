"""The marks that a playground leaves on its host, by which commands recognise it without importing it."""

from __future__ import annotations

import hashlib
import os
import socket
from pathlib import Path
from typing import Final

#: Exists in the `run_root` while ports 80 and 443 of the host's loopback addresses lead to the playground.
FORWARDING_FILE: Final = "forwarding"


def run_root(name: str) -> Path:
    """Returns the directory of a playground's sockets and runtime state. It has a subdirectory for each node."""
    return Path(f"/run/orch-{name}")


def host_link(name: str) -> str:
    """Returns the host's end of the veth pair that connects it to a playground."""
    # Interface names are limited to 15 characters, but playground names can have 20.
    return f"orb-{hashlib.sha256(name.encode()).hexdigest()[:6]}"


def playground_name(manager_socket: str) -> str:
    """Returns the playground that a manager belongs to. Empty if none, or if this process runs on one of its nodes."""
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
    """Returns whether a playground's routes answer on the host's loopback addresses."""
    return (run_root(name) / FORWARDING_FILE).exists()
