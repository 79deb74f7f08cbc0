"""Decides when the agent connects, and how long it waits for a manager. Performs no I/O."""

from __future__ import annotations

import random

from orch_model.nodes import reconnect_spread_s
from orch_proto import defaults

#: How many periods a heartbeat may stay unanswered. A long period counts as the default one.
_UNANSWERED_PERIODS = 1.5


class SessionTiming:
    """What the last leader said about the cluster, and the waits that follow from it."""

    def __init__(self, random_source: random.Random | None = None) -> None:
        self._random = random_source or random.Random()  # noqa: S311 -- only used for jitter
        self.heartbeat_due_s = 0.0
        self._period_s = defaults.HEARTBEAT_PERIOD_MS / 1000
        #: The size of the cluster, or 0 while it is unknown.
        self._nodes = 0
        #: The time over which the nodes spread their attempts. It is 0 in a small cluster.
        self._spread_s = 0.0
        self._has_timed_out = False
        self._backoff_ms = defaults.AGENT_BACKOFF_FIRST_MS
        #: The first backoff after the next session. It grows while one leader's sessions keep breaking early.
        self._session_backoff_ms = defaults.AGENT_BACKOFF_FIRST_MS
        self._term = 0

    def session_opened(self, term: int) -> None:
        """Forgets the failed attempts: the outage is over, and must not slow down the recovery from the next one."""
        if term != self._term:
            self._term = term
            self.reset_backoff()
        self._backoff_ms = self._session_backoff_ms
        self._session_backoff_ms = min(self._session_backoff_ms * 2, defaults.AGENT_BACKOFF_LAST_MS)

    def update(self, period_ms: int, nodes: int, now_s: float, *, is_answer: bool = True) -> None:
        """Records what the leader has said. Only an answer may put the next heartbeat off: it has a new deadline."""
        if period_ms:
            self._period_s = max(period_ms / 1000, 0.1)
        self._nodes = nodes
        self._spread_s = reconnect_spread_s(nodes)
        self._has_timed_out = False
        due_s = now_s + self._period_s
        self.heartbeat_due_s = due_s if is_answer else min(due_s, self.heartbeat_due_s)

    def guess_size(self, nodes: int) -> None:
        """Takes a follower's count of nodes, which includes those that are down, until a leader gives its own."""
        if nodes and not self._nodes:
            self._nodes = nodes
            self._spread_s = reconnect_spread_s(nodes)

    def attach_timed_out(self) -> None:
        """Backs off further, unless the cluster is known to be small: the manager may be in a storm of attempts."""
        if self._spread_s or not self._nodes:
            self._has_timed_out = True
            doubled_s = min(2 * self._spread_s or 1.0, defaults.AGENT_BACKOFF_LAST_MS / 1000)
            self._spread_s = max(self._spread_s, doubled_s)

    def heartbeat_sent(self, now_s: float) -> float:
        """Schedules the next heartbeat, and returns when to look for another leader if this one stays silent."""
        self.heartbeat_due_s = now_s + self._period_s
        return now_s + _UNANSWERED_PERIODS * min(self._period_s, defaults.HEARTBEAT_PERIOD_MS / 1000) + self._spread_s

    def attach_wait_s(self, *, is_connected: bool) -> float:
        """Returns how long a manager has to open a session. One that has completed the handshake is only busy."""
        if not is_connected:
            return defaults.AGENT_CONNECT_WAIT_MS / 1000 + self._spread_s
        # Calls are served in order, so an agent that gives up loses its place and still costs the manager a turn.
        return defaults.RPC_TIMEOUT_MS / 1000 * (3 if self._has_timed_out else 1) + self._spread_s

    def turn_s(self) -> float:
        """Returns a random wait that keeps the nodes of a large cluster from connecting all at once."""
        return self._random.uniform(0, self._spread_s)

    def next_backoff_s(self, attempt_s: float) -> float:
        """Returns the wait after an attempt or a session that has lasted for `attempt_s`."""
        if attempt_s > defaults.AGENT_BACKOFF_LAST_MS / 1000:
            self.reset_backoff()
        wait_s = self._backoff_ms / 1000 * self._random.uniform(0.5, 1.0)
        self._backoff_ms = min(self._backoff_ms * 2, defaults.AGENT_BACKOFF_LAST_MS)
        return max(wait_s, self.turn_s())

    def reset_backoff(self) -> None:
        """Starts again with the shortest backoff."""
        self._backoff_ms = self._session_backoff_ms = defaults.AGENT_BACKOFF_FIRST_MS
