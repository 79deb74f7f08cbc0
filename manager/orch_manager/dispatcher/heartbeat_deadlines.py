"""Detects nodes that miss their heartbeats. Heartbeats are never written to the store."""

import math
from collections.abc import Collection, Iterable
from typing import Final

from orch_manager.clock import IdSource
from orch_model.nodes import reconnect_spread_s
from orch_proto import defaults

#: A deadline check that runs this late means that the leader was suspended. Shorter delays are normal on a busy host.
_STALL_S: Final = 1.0
#: Heartbeats are aligned to multiples of this interval, so that they arrive in groups. Waking up costs the manager more
#: than answering a heartbeat does.
_SLOT_MS: Final = 200


class Liveness:
    """The heartbeat deadline of each node that is not down. The caller supplies the time.

    Args:
        ids: provides jitter, so that agents do not all send heartbeats simultaneously.
    """

    def __init__(self, ids: IdSource) -> None:
        self._ids = ids
        self.configured_ms = defaults.HEARTBEAT_PERIOD_MS
        #: The longest heartbeat period that an agent has been told, and may still be using.
        self._longest_ms = 0
        self._due_s: dict[str, float] = {}
        self._heard_s: dict[str, float] = {}
        #: The nodes whose time in `_heard_s` is only when this leader began to wait for them.
        self._never_heard: set[str] = set()
        #: The nodes that have sent no heartbeat since the election. They are not overdue before `_arriving_until_s`,
        #: which is extended while other nodes are still reconnecting.
        self._unheard: set[str] = set()
        self._arriving_until_s = 0.0
        #: When `overdue` must next be called. No deadline is earlier, but the value is exact only right after
        #: `overdue`.
        self.check_at_s = math.inf

    def set_period(self, period_ms: int) -> bool:
        """Sets the configured heartbeat period without moving existing deadlines.

        Returns whether the period has changed.
        """
        before_ms, self.configured_ms = self.configured_ms, period_ms
        return period_ms != before_ms

    @property
    def period_ms(self) -> int:
        """The effective heartbeat period: the configured period, or longer to stay within `HEARTBEATS_PER_SECOND`."""
        return max(self.configured_ms, 1000 * len(self._due_s) // defaults.HEARTBEATS_PER_SECOND)

    @property
    def grace_ms(self) -> int:
        """How long a node may go without a heartbeat before it is overdue."""
        return self.period_ms * defaults.HEARTBEAT_GRACE_PERIODS

    def next_period_ms(self, now_s: float) -> int:
        """Returns how long an agent should wait before its next heartbeat: the current period, with jitter."""
        period_ms = self.period_ms
        self._longest_ms = max(self._longest_ms, period_ms)
        jitter_ms = min(defaults.HEARTBEAT_JITTER_MS, period_ms // 10)
        wait_ms = period_ms + self._ids.uniform(-jitter_ms, jitter_ms)
        if 2 * jitter_ms > _SLOT_MS:
            # Round to the nearest slot.
            wait_ms += _SLOT_MS / 2 - (now_s * 1000 + wait_ms + _SLOT_MS / 2) % _SLOT_MS
        return round(wait_ms)

    def take_shortened(self) -> bool:
        """Returns whether the heartbeat period has at least halved since the longest period that agents were told.

        It returns True only once for each such drop. The caller must then tell all agents the new period, because a new
        leader would not wait for agents that keep the old period.
        """
        if 2 * self.period_ms > self._longest_ms:
            return False
        self._longest_ms = self.period_ms
        return True

    def record_heartbeat(self, node_id: str, now_s: float) -> None:
        """Records a node's heartbeat, and resets its deadline to one grace period from now.

        This may shorten the deadline, which is safe because the answer tells the node the current period.
        """
        if node_id in self._unheard:
            self._unheard.remove(node_id)
            self._arriving_until_s = now_s + self.grace_ms / 1000 if self.spread_s else 0.0
        self._heard_s[node_id] = now_s
        self._never_heard.discard(node_id)
        self._set(node_id, now_s + self.grace_ms / 1000)

    def record_message(self, node_id: str, now_s: float) -> None:
        """Extends a node's heartbeat deadline after a message that is not a heartbeat.

        The deadline is never shortened, because the node may still be using an earlier, longer period.
        """
        self._heard_s[node_id] = now_s
        self._set(node_id, max(self._due_s.get(node_id, now_s), now_s + self.grace_ms / 1000))

    def record_disconnect(self, node_id: str, now_s: float) -> None:
        """Shortens the deadline of a node whose stream has closed to the time that its agent needs to reconnect.

        The agent notices the closed stream at its next heartbeat.
        """
        if node_id in self._due_s:
            wait_ms = max(self.configured_ms * defaults.HEARTBEAT_GRACE_PERIODS, self.period_ms + self.configured_ms)
            self._set(node_id, min(self._due_s[node_id], now_s + wait_ms / 1000 + 2 * self.spread_s))

    def expect_restart(self, node_id: str, now_s: float) -> None:
        """Extends a node's heartbeat deadline for a planned restart of its daemon, which leaves its tasks running."""
        if node_id in self._due_s:
            self._set(node_id, max(self._due_s[node_id], now_s + defaults.DAEMON_RESTART_GRACE_MS / 1000))

    def expect_first_heartbeats(self, node_ids: Iterable[str], now_s: float, *, is_new_term: bool = True) -> None:
        """Gives nodes that have no heartbeat deadline yet a first deadline, which is longer than usual.

        This is for all nodes after an election, or, with `is_new_term` false, for nodes that have just joined.
        """
        new = [node_id for node_id in node_ids if node_id not in self._due_s]
        if is_new_term:
            self._unheard.update(new)
        self._due_s.update(dict.fromkeys(new, now_s))  # add the nodes first, because the period depends on their number
        due_s = now_s + self.period_ms * defaults.HEARTBEAT_GRACE_PERIODS_UNKNOWN / 1000 + 2 * self.spread_s
        self._never_heard.update(new)
        for node_id in new:
            self._heard_s[node_id] = now_s
            self._set(node_id, due_s)

    def expire(self, node_id: str, now_s: float) -> None:
        """Makes a node that has a heartbeat deadline overdue now."""
        if node_id in self._due_s:
            self._set(node_id, now_s)

    def try_again(self, node_id: str, now_s: float) -> None:
        """Gives an overdue node a new, short deadline, so that a failed attempt to mark it down is retried."""
        self._set(node_id, self._due_s.get(node_id, now_s + self.configured_ms / 1000))

    def _set(self, node_id: str, due_s: float) -> None:
        self._due_s[node_id] = due_s
        self.check_at_s = min(self.check_at_s, due_s)

    def expects(self, node_id: str) -> bool:
        """Returns whether a node has a heartbeat deadline. A node loses its deadline when it is reported as overdue."""
        return node_id in self._due_s

    def silence_s(self, node_id: str, now_s: float) -> int:
        """Returns the whole seconds since a node's last message, or since this leader began to wait for its first."""
        return int(now_s - self._heard_s.get(node_id, now_s) + 0.001)

    def known_silence_s(self, node_id: str, now_s: float) -> float | None:
        """Returns the seconds since a node's last message, or None if this leader has not heard from the node."""
        if node_id in self._never_heard or node_id not in self._heard_s:
            return None
        return now_s - self._heard_s[node_id]

    @property
    def awaited(self) -> Collection[str]:
        """The IDs of the nodes that have a heartbeat deadline."""
        return self._due_s.keys()

    @property
    def spread_s(self) -> float:
        """The jitter window over which agents spread their attempts to reconnect. It grows with the cluster's size."""
        return reconnect_spread_s(len(self._due_s))

    def clear(self) -> None:
        """Discards all heartbeat deadlines, so that a newly elected leader keeps none from an earlier term."""
        self._due_s.clear()
        self._heard_s.clear()
        self._never_heard.clear()
        self._unheard.clear()

    def forget(self, node_id: str) -> None:
        """Stops tracking a node's heartbeats, so that the node is not reported as overdue."""
        self._due_s.pop(node_id, None)
        self._heard_s.pop(node_id, None)
        self._never_heard.discard(node_id)
        self._unheard.discard(node_id)

    def overdue(self, now_s: float) -> list[str]:
        """Returns the IDs of the nodes that have missed their heartbeat deadline, and removes those deadlines.

        The call is cheap before `check_at_s`, and scans all deadlines from then on. A deadline that passed long ago
        means that this process was suspended and that heartbeats are still unread. In that case every node gets a full
        grace period, and no node is returned.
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
