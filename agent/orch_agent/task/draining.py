"""What a task that is to be stopped waits for: that no node gives it new connections, and that those it has are over.

The leader says when the nodes have let go. Where it does not, as there is none, the stop delay is waited out.
"""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Final

_LOOK_S: Final = 0.05
#: A larger table has connections in it.
_TABLE_BYTES: Final = 1 << 20
_LISTEN: Final = "0A"
#: Established, being established, being closed with data on the way (include/net/tcp_states.h).
_OPEN: Final = frozenset({"01", "03", "04", "08", "09", "0B"})


class Departure:
    """Whether a task may go: told by the leader, asked by the controller."""

    def __init__(self) -> None:
        self._free = asyncio.Event()
        self._at_once = False

    def let_go(self, *, at_once: bool) -> None:
        """No node gives the task new connections; with ``at_once`` nobody misses those that it has."""
        self._at_once = self._at_once or at_once
        self._free.set()

    async def wait(self, pid: int) -> None:
        """Returns when the task may be stopped. The caller bounds the time.

        Args:
            pid: a process in the task's network.
        """
        await self._free.wait()
        while not self._at_once and await asyncio.to_thread(has_clients, pid):  # noqa: ASYNC110 -- the kernel tells nobody
            await asyncio.sleep(_LOOK_S)


def has_clients(pid: int) -> bool:
    """Whether anybody is connected by TCP to a port that listens in the network of a process; False if it is gone."""
    listening: set[str] = set()
    connected: set[str] = set()
    for name in ("tcp", "tcp6"):
        try:
            with Path(f"/proc/{pid}/net/{name}").open(encoding="ascii") as file:
                table = file.read(_TABLE_BYTES)
        except OSError:
            continue
        if len(table) == _TABLE_BYTES:
            return True
        for line in table.splitlines()[1:]:
            _, local, _, state = line.split(maxsplit=4)[:4]
            port = local.rpartition(":")[2]
            if state == _LISTEN:
                listening.add(port)
            elif state in _OPEN:
                connected.add(port)
    return not listening.isdisjoint(connected)
