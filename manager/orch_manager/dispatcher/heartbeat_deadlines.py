"""Detects nodes that miss their heartbeats. Heartbeats are never written to the store."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable
from typing import Final

from orch_manager.clock import IdSource
from orch_model.nodes import reconnect_spread_s
from orch_proto import defaults

#: A check this late means that the leader was suspended. Shorter delays are normal on a busy host.
_STALL_S: Final = 1.0
#: Heartbeats are due at multiples of this. Waking up costs the manager more than answering a heartbeat does.
_SLOT_MS: Final = 200


class Liveness:
    """The heartbeat deadline of each node that is not down. The caller supplies the time.

    Args:
        ids: provides jitter, so that agents do not all send heartbeats simultaneously.
    """

    def __init__(self, ids: IdSource) -> None:
        self._ids = ids
        self.configured_ms = defaults.HEARTBEAT_PERIOD_MS
        #: The longest period that an agent may be waiting for.
        self._longest_ms = 0
        self._due_s: dict[str, float] = {}
        self._heard_s: dict[str, float] = {}
        #: The nodes whose time in `_heard_s` is only when this leader began to wait for them.
        self._never_heard: set[str] = set()
        #: The nodes that this leader has not heard yet, and until when it waits for them because others still arrive.
        self._unheard: set[str] = set()
        self._arriving_until_s = 0.0
        #: No deadline is earlier than this. It is exact only after `overdue`.
        self.check_at_s = math.inf

    def set_period(self, period_ms: int) -> bool:
        """Sets the configured period without moving existing deadlines. Returns whether it has changed."""
        before_ms, self.configured_ms = self.configured_ms, period_ms
        return period_ms != before_ms

    @property
    def period_ms(self) -> int:
        """The configured period, or a longer one that keeps the cluster within `HEARTBEATS_PER_SECOND`."""
        return max(self.configured_ms, 1000 * len(self._due_s) // defaults.HEARTBEATS_PER_SECOND)

    @property
    def grace_ms(self) -> int:
        """How long a node may be silent."""
        return self.period_ms * defaults.HEARTBEAT_GRACE_PERIODS

    def next_period_ms(self, now_s: float) -> int:
        """Returns the time until an agent's next heartbeat."""
        period_ms = self.period_ms
        self._longest_ms = max(self._longest_ms, period_ms)
        jitter_ms = min(defaults.HEARTBEAT_JITTER_MS, period_ms // 10)
        wait_ms = period_ms + self._ids.uniform(-jitter_ms, jitter_ms)
        if 2 * jitter_ms > _SLOT_MS:
            # Round to the nearest slot.
            wait_ms += _SLOT_MS / 2 - (now_s * 1000 + wait_ms + _SLOT_MS / 2) % _SLOT_MS
        return round(wait_ms)

    def take_shortened(self) -> bool:
        """Returns True once if the period has halved. A new leader would not wait for agents that keep the old one."""
        if 2 * self.period_ms > self._longest_ms:
            return False
        self._longest_ms = self.period_ms
        return True

    def record_heartbeat(self, node_id: str, now_s: float) -> None:
        """Sets the deadline of a node that is about to be told the current period."""
        if node_id in self._unheard:
            self._unheard.remove(node_id)
            self._arriving_until_s = now_s + self.grace_ms / 1000 if self.spread_s else 0.0
        self._heard_s[node_id] = now_s
        self._never_heard.discard(node_id)
        self._set(node_id, now_s + self.grace_ms / 1000)

    def record_message(self, node_id: str, now_s: float) -> None:
        """Extends a deadline. It never shortens one, because the node may still keep an earlier, longer period."""
        self._heard_s[node_id] = now_s
        self._set(node_id, max(self._due_s.get(node_id, now_s), now_s + self.grace_ms / 1000))

    def record_disconnect(self, node_id: str, now_s: float) -> None:
        """Limits the wait for a node whose stream has closed. Its agent notices that at its next heartbeat."""
        if node_id in self._due_s:
            wait_ms = max(self.configured_ms * defaults.HEARTBEAT_GRACE_PERIODS, self.period_ms + self.configured_ms)
            self._set(node_id, min(self._due_s[node_id], now_s + wait_ms / 1000 + 2 * self.spread_s))

    def expect_restart(self, node_id: str, now_s: float) -> None:
        """Extends the wait for a node whose daemon has stopped on purpose, and has left its tasks running."""
        if node_id in self._due_s:
            self._set(node_id, max(self._due_s[node_id], now_s + defaults.DAEMON_RESTART_GRACE_MS / 1000))

    def expect_first_heartbeats(self, node_ids: Iterable[str], now_s: float, *, is_new_term: bool = True) -> None:
        """Sets a longer initial deadline, after a leader change or for nodes that have just joined."""
        new = [node_id for node_id in node_ids if node_id not in self._due_s]
        if is_new_term:
            self._unheard.update(new)
        self._due_s.update(dict.fromkeys(new, now_s))  # they count towards the period
        due_s = now_s + self.period_ms * defaults.HEARTBEAT_GRACE_PERIODS_UNKNOWN / 1000 + 2 * self.spread_s
        self._never_heard.update(new)
        for node_id in new:
            self._heard_s[node_id] = now_s
            self._set(node_id, due_s)

    def try_again(self, node_id: str, now_s: float) -> None:
        """Sets a short deadline for an overdue node that could not be marked down."""
        self._set(node_id, self._due_s.get(node_id, now_s + self.configured_ms / 1000))

    def _set(self, node_id: str, due_s: float) -> None:
        self._due_s[node_id] = due_s
        self.check_at_s = min(self.check_at_s, due_s)

    def expects(self, node_id: str) -> bool:
        """Returns whether a node has a deadline, which means that it has not been reported overdue."""
        return node_id in self._due_s

    def silence_s(self, node_id: str, now_s: float) -> int:
        """Returns the whole seconds for which this leader has waited for a node."""
        return int(now_s - self._heard_s.get(node_id, now_s) + 0.001)

    def known_silence_s(self, node_id: str, now_s: float) -> float | None:
        """Returns the seconds since a node's last message, or None if this leader does not know them."""
        if node_id in self._never_heard or node_id not in self._heard_s:
            return None
        return now_s - self._heard_s[node_id]

    @property
    def awaited(self) -> Collection[str]:
        """The IDs of the nodes with a deadline."""
        return self._due_s.keys()

    @property
    def spread_s(self) -> float:
        """The time over which the agents spread their attempts to connect."""
        return reconnect_spread_s(len(self._due_s))

    def clear(self) -> None:
        """Discards the deadlines of an earlier term."""
        self._due_s.clear()
        self._heard_s.clear()
        self._never_heard.clear()
        self._unheard.clear()

    def forget(self, node_id: str) -> None:
        """Stops tracking a node."""
        self._due_s.pop(node_id, None)
        self._heard_s.pop(node_id, None)
        self._never_heard.discard(node_id)
        self._unheard.discard(node_id)

    def overdue(self, now_s: float) -> list[str]:
        """Removes and returns the nodes whose deadline has passed. It reads all deadlines, but only at `check_at_s`.

        A deadline that passed long ago means that this process was suspended and heartbeats are still unread. In that
        case every node gets a full grace period and none is returned.
        """
        if now_s < self.check_at_s:
            return []
        for node_id in self._unheard:
            self._due_s[node_id] = max(self._due_s[node_id], self._arriving_until_s)
        lateness_s = now_s - min(self._due_s.values(), default=now_s)
        if lateness_s > max(self.configured_ms / 1000, _STALL_S):
            due_s = now_s + self.grace_ms / 1000
            self._due_s = {node_id: max(before_s, due_s) for node_id, before_s in self._due_s.items()}
        late = sorted(node_id for node_id, due_s in self._due_s.items() if due_s <= now_s)
        for node_id in late:
            del self._due_s[node_id]
            self._unheard.discard(node_id)
        self.check_at_s = min(self._due_s.values(), default=math.inf)
        return late
