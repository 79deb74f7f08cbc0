"""Drains a task before it stops: waits until it gets no new connections and its existing ones have closed.

The leader reports when all nodes have removed the task from load balancing. Without a leader, the task waits for
`defaults.STOP_DELAY_MS`. A task with a fixed stop delay waits for that instead.
"""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Final

_POLL_INTERVAL_S: Final = 0.05
#: A socket table larger than this is assumed to contain connections.
_TABLE_BYTES: Final = 1 << 20
_LISTEN: Final = "0A"
#: The states of connections that are established, opening, or closing with data in flight (include/net/tcp_states.h).
_OPEN: Final = frozenset({"01", "03", "04", "08", "09", "0B"})


class ConnectionDrain:
    """Tracks whether a task has been drained and may be stopped."""

    def __init__(self) -> None:
        self._drained = asyncio.Event()
        self._at_once = False

    def mark_drained(self, *, at_once: bool) -> None:
        """Records that the task gets no new connections. With ``at_once``, existing ones need not finish."""
        self._at_once = self._at_once or at_once
        self._drained.set()

    async def wait(self, pid: int) -> None:
        """Waits until the task may be stopped. The caller must apply a timeout.

        Args:
            pid: a process in the task's network namespace.
        """
        await self._drained.wait()
        while not self._at_once and await asyncio.to_thread(has_clients, pid):  # noqa: ASYNC110 -- there is no event to wait for
            await asyncio.sleep(_POLL_INTERVAL_S)


def has_clients(pid: int) -> bool:
    """Returns whether a listening TCP port in a process's network namespace has clients. False if it has exited."""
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
