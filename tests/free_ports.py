"""Ports of loopback for programs that have to be told theirs before they listen."""

from __future__ import annotations

import os
import socket
from itertools import count
from pathlib import Path

# Below the ports that the kernel gives to whoever asks for any, and other ones for each process that runs tests.
_FIRST, _PER_PROCESS = 12_000, 2_000
_worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
_next = count(_FIRST + _worker * _PER_PROCESS)


def free_ports(number: int = 1) -> int:
    """The first of so many ports beside each other on which nobody listens; no two calls give the same."""
    while True:
        ports = [next(_next) for _ in range(number)]
        try:
            for port in ports:
                with socket.socket() as probe:
                    probe.bind(("127.0.0.1", port))
        except OSError:
            continue
        return ports[0]


def is_listening(path: Path) -> bool:
    """Whether a Unix socket accepts connections. Its file appears before it does."""
    with socket.socket(socket.AF_UNIX) as probe:
        return probe.connect_ex(str(path)) == 0
