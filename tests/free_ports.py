"""Allocates loopback ports for programs that need their port number in advance."""

from __future__ import annotations

import os
import socket
from itertools import count
from pathlib import Path

# Below the ephemeral range, with a separate block for each test process.
_FIRST, _PER_PROCESS = 12_000, 2_000
_worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
_next = count(_FIRST + _worker * _PER_PROCESS)


def free_ports(number: int = 1) -> int:
    """Returns the first of a range of consecutive unused ports. No port is returned twice."""
    while True:
        ports = [next(_next) for _ in range(number)]
        try:
            for port in ports:
                with socket.socket() as probe:
                    probe.bind(("", port))  # some programs listen on all addresses
        except OSError:
            continue
        return ports[0]


def is_listening(path: Path) -> bool:
    """Returns whether a Unix socket accepts connections. The file exists before it does."""
    with socket.socket(socket.AF_UNIX) as probe:
        return probe.connect_ex(str(path)) == 0
