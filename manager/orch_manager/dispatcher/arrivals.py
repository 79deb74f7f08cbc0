"""Decides how long API calls wait, after an election, for agents to reconnect to the new leader. Performs no I/O."""

import math
from collections.abc import Iterable
from typing import Final

from orch_proto import defaults

_MARGIN_S: Final = 1.0


class Arrivals:
    """Tracks the nodes that a new leader is still waiting for to attach (open their sessions).

    These are the nodes that were ready when this manager became the leader, at `now_s`.
    """

    def __init__(self, ready: Iterable[str], now_s: float) -> None:
        self._missing = set(ready)
        self._count = len(self._missing)
        self._deadline_s = now_s + defaults.AGENT_ATTACH_WAIT_MS / 1000
        self._stragglers_due_s = now_s

    def record(self, node_id: str, now_s: float, detached_for_s: float, spread_s: float) -> None:
        """Records that a node has attached to the new leader, and estimates by when the remaining nodes will have.

        All nodes lost the old leader at the same time, so their reconnect backoff is at most `detached_for_s`, the time
        that this node was without a leader (0 if unknown). `spread_s` is the jitter window of their attempts.
        """
        if node_id in self._missing:
            self._missing.remove(node_id)
            due_s = now_s + (detached_for_s or math.inf) + spread_s + _MARGIN_S
            self._stragglers_due_s = max(self._stragglers_due_s, due_s)

    def forget(self, node_id: str) -> None:
        """Stops waiting for a node that is down or was removed."""
        self._missing.discard(node_id)

    def is_waiting(self, now_s: float, node_id: str = "") -> bool:
        """Returns whether a call should still wait for `node_id`, or by default any node, to attach to this leader.

        No wait lasts longer than `AGENT_ATTACH_WAIT_MS`. The wait for all nodes ends earlier if half of them have
        attached and the rest are overdue, so that a few dead nodes do not delay every call.
        """
        if now_s >= self._deadline_s or not self._missing:
            return False
        if node_id:
            return node_id in self._missing
        return 2 * len(self._missing) > self._count or now_s < self._stragglers_due_s
