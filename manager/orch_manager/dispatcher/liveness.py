"""Detects nodes that miss their heartbeats. Heartbeats are never written to the store."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from orch_manager.clock import IdSource
from orch_proto import defaults

#: A check this late means that the leader was suspended. Shorter delays are normal on a busy host.
_STALL_S: Final = 1.0


class Liveness:
    """The heartbeat deadline of each node. The caller supplies the time.

    Args:
        ids: provides jitter, so that agents do not send heartbeats simultaneously.
    """

    def __init__(self, ids: IdSource) -> None:
        self._ids = ids
        self._period_ms = defaults.HEARTBEAT_PERIOD_MS
        self._due_s: dict[str, float] = {}

    def set_period(self, period_ms: int) -> bool:
        """Sets the heartbeat period without moving existing deadlines. Returns whether it has changed."""
        before_ms, self._period_ms = self._period_ms, period_ms
        return period_ms != before_ms

    @property
    def grace_ms(self) -> int:
        """How long a node may be silent."""
        return self._period_ms * defaults.HEARTBEAT_GRACE_PERIODS

    def next_period_ms(self) -> int:
        """Returns the time until an agent's next heartbeat."""
        jitter_ms = min(defaults.HEARTBEAT_JITTER_MS, self._period_ms // 10)
        return int(self._period_ms + self._ids.uniform(-jitter_ms, jitter_ms))

    def record_heartbeat(self, node_id: str, now_s: float) -> bool:
        """Records a heartbeat. Returns True if the deadline is new or earlier, so that timers need resetting."""
        before_s, due_s = self._due_s.get(node_id), now_s + self.grace_ms / 1000
        self._due_s[node_id] = due_s
        return before_s is None or due_s < before_s

    def expect_first_heartbeat(self, node_id: str, now_s: float) -> None:
        """Sets a longer initial deadline, after a leader change or for a node that has just joined."""
        self._due_s.setdefault(node_id, now_s + self._period_ms * defaults.HEARTBEAT_GRACE_PERIODS_UNKNOWN / 1000)

    def try_again(self, node_id: str, now_s: float) -> None:
        """Sets a short deadline for an overdue node that could not be marked down."""
        self._due_s.setdefault(node_id, now_s + self._period_ms / 1000)

    def expects(self, node_id: str) -> bool:
        """Returns whether a node has a deadline, which means that it has not been reported overdue."""
        return node_id in self._due_s

    @property
    def awaited(self) -> Collection[str]:
        """The IDs of the nodes with a deadline."""
        return self._due_s.keys()

    def clear(self) -> None:
        """Discards the deadlines of an earlier term."""
        self._due_s.clear()

    def forget(self, node_id: str) -> None:
        """Stops tracking a node."""
        self._due_s.pop(node_id, None)

    def overdue(self, now_s: float) -> list[str]:
        """Removes and returns the nodes whose deadline has passed.

        A deadline that passed long ago means that this process was suspended and heartbeats are still unread. In that
        case every node gets a full grace period and none is returned.
        """
        first_s = self.next_due_s()
        if first_s is not None and now_s - first_s > max(self._period_ms / 1000, _STALL_S):
            self._due_s = {node_id: max(due_s, now_s + self.grace_ms / 1000) for node_id, due_s in self._due_s.items()}
            return []
        late = sorted(node_id for node_id, due_s in self._due_s.items() if due_s <= now_s)
        for node_id in late:
            del self._due_s[node_id]
        return late

    def next_due_s(self) -> float | None:
        """Returns the earliest deadline, if any."""
        return min(self._due_s.values(), default=None)
