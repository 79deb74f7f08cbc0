"""Allocates loopback ports for programs that need their port number in advance."""

import socket
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from itertools import count
from pathlib import Path

#: Below the ephemeral range. Each test process has its own block.
_BLOCKS = range(12_000, 32_000, 1_000)


@cache
def _own_ports() -> Iterator[int]:
    """Returns the ports of a block that no other process has, even in another run of pytest.

    A port looks unused until its program has started. The claim is an abstract socket, which ends with this process
    and, like a port, belongs to a network namespace.
    """
    for first in _BLOCKS:
        with socket.socket(socket.AF_UNIX) as claim, suppress(OSError):
            claim.bind(f"\0orch-test-ports-{first}")
            claim.detach()
            return count(first)
    raise RuntimeError(f"more than {len(_BLOCKS)} test processes need ports: run fewer at a time")


def free_ports(number: int = 1) -> int:
    """Returns the first of a range of consecutive unused ports. No port is returned twice."""
    while True:
        ports = [next(_own_ports()) for _ in range(number)]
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
