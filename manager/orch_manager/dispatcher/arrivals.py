"""Decides how long calls wait for the nodes that have not found a new leader yet. Performs no I/O."""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Final

from orch_proto import defaults

_MARGIN_S: Final = 1.0


class Arrivals:
    """The nodes that were ready when this manager became the leader at `now_s`, and have not attached since."""

    def __init__(self, ready: Iterable[str], now_s: float) -> None:
        self._missing = set(ready)
        self._count = len(self._missing)
        self._deadline_s = now_s + defaults.AGENT_ATTACH_WAIT_MS / 1000
        self._stragglers_due_s = now_s

    def record(self, node_id: str, now_s: float, detached_for_s: float, spread_s: float) -> None:
        """Records an attach. The others lost the leader at the same time, and their backoff is at most that long."""
        if node_id in self._missing:
            self._missing.remove(node_id)
            due_s = now_s + (detached_for_s or math.inf) + spread_s + _MARGIN_S
            self._stragglers_due_s = max(self._stragglers_due_s, due_s)

    def forget(self, node_id: str) -> None:
        """Stops waiting for a node that is down or was removed."""
        self._missing.discard(node_id)

    def is_waiting(self, now_s: float, node_id: str = "") -> bool:
        """Returns whether a node, or any node, may still be on its way. A few dead ones do not hold up all calls."""
        if now_s >= self._deadline_s or not self._missing:
            return False
        if node_id:
            return node_id in self._missing
        return 2 * len(self._missing) > self._count or now_s < self._stragglers_due_s
