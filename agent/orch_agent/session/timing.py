"""Computes the backoffs, timeouts and heartbeat times of the agent's session with the leader. Performs no I/O."""

import random

from orch_model.nodes import reconnect_spread_s
from orch_proto import defaults

#: How many heartbeat periods a heartbeat may stay unanswered. For this, the period is capped at the default period.
_UNANSWERED_PERIODS = 1.5


class SessionTiming:
    """Computes the session's backoffs, timeouts and heartbeat times.

    They depend on the heartbeat period and the cluster size that the last leader has reported.
    """

    def __init__(self, random_source: random.Random | None = None) -> None:
        self._random = random_source or random.Random()  # noqa: S311 -- only used for jitter
        self.heartbeat_due_s = 0.0
        self._period_s = defaults.HEARTBEAT_PERIOD_MS / 1000
        #: The size of the cluster, or 0 while it is unknown.
        self._nodes = 0
        #: The range of the jitter with which nodes spread out their connection attempts. It is 0 in a small cluster.
        self._spread_s = 0.0
        self._has_timed_out = False
        self._backoff_ms = defaults.AGENT_BACKOFF_FIRST_MS
        #: The first backoff after the next session. It grows while one leader's sessions keep breaking early.
        self._session_backoff_ms = defaults.AGENT_BACKOFF_FIRST_MS
        self._term = 0

    def session_opened(self, term: int) -> None:
        """Resets the backoff after a session has opened, so that the past outage does not slow down the next recovery.

        If sessions in the same leader's `term` keep breaking early, the initial backoff still doubles with each.
        """
        if term != self._term:
            self._term = term
            self.reset_backoff()
        self._backoff_ms = self._session_backoff_ms
        self._session_backoff_ms = min(self._session_backoff_ms * 2, defaults.AGENT_BACKOFF_LAST_MS)

    def update(self, period_ms: int, nodes: int, now_s: float, *, is_answer: bool = True) -> None:
        """Records the heartbeat period and cluster size that the leader has sent, and schedules the next heartbeat.

        Only an answer to a heartbeat (`is_answer`) may postpone the next heartbeat, because only then has the leader
        renewed the node's deadline. An unsolicited message can only bring it forward.
        """
        if period_ms:
            self._period_s = max(period_ms / 1000, 0.1)
        self._nodes = nodes
        self._spread_s = reconnect_spread_s(nodes)
        self._has_timed_out = False
        due_s = now_s + self._period_s
        self.heartbeat_due_s = due_s if is_answer else min(due_s, self.heartbeat_due_s)

    def guess_size(self, nodes: int) -> None:
        """Uses a follower's count of nodes as the cluster size, unless the size is already known.

        That count includes nodes that are down, so it serves only until a leader reports its own.
        """
        if nodes and not self._nodes:
            self._nodes = nodes
            self._spread_s = reconnect_spread_s(nodes)

    def attach_timed_out(self) -> None:
        """Increases the jitter and timeouts after a manager has failed to open a session in time.

        The manager may be overloaded by a reconnect storm. Nothing changes if the cluster is known to be small.
        """
        if self._spread_s or not self._nodes:
            self._has_timed_out = True
            doubled_s = min(2 * self._spread_s or 1.0, defaults.AGENT_BACKOFF_LAST_MS / 1000)
            self._spread_s = max(self._spread_s, doubled_s)

    def heartbeat_sent(self, now_s: float) -> float:
        """Schedules the next heartbeat, and returns the deadline for the leader's answer to the one just sent."""
        self.heartbeat_due_s = now_s + self._period_s
        return self.answer_deadline_s(now_s)

    def answer_deadline_s(self, now_s: float) -> float:
        """Returns the deadline for the leader's answer to a heartbeat or a lease request that is sent now.

        After that deadline, the agent ends the session and looks for another leader.
        """
        return now_s + _UNANSWERED_PERIODS * min(self._period_s, defaults.HEARTBEAT_PERIOD_MS / 1000) + self._spread_s

    def attach_wait_s(self, *, is_connected: bool) -> float:
        """Returns the timeout for one stage of opening a session with a manager.

        Once the connection is established (`is_connected`), the timeout is longer, because a manager that has completed
        the handshake is merely busy.
        """
        if not is_connected:
            return defaults.AGENT_CONNECT_WAIT_MS / 1000 + self._spread_s
        # The manager serves calls in order, so an agent that gives up loses its place and still costs the manager work.
        return defaults.RPC_TIMEOUT_MS / 1000 * (3 if self._has_timed_out else 1) + self._spread_s

    def jitter_s(self) -> float:
        """Returns a random delay (jitter) that keeps the nodes of a large cluster from all connecting at once."""
        return self._random.uniform(0, self._spread_s)

    def next_backoff_s(self, attempt_s: float) -> float:
        """Returns how long to wait before reconnecting, using exponential backoff with jitter.

        `attempt_s` is how long the failed attempt or session lasted. If that exceeds the longest backoff, the backoff
        starts again from the shortest.
        """
        if attempt_s > defaults.AGENT_BACKOFF_LAST_MS / 1000:
            self.reset_backoff()
        wait_s = self._backoff_ms / 1000 * self._random.uniform(0.5, 1.0)
        self._backoff_ms = min(self._backoff_ms * 2, defaults.AGENT_BACKOFF_LAST_MS)
        return max(wait_s, self.jitter_s())

    def reset_backoff(self) -> None:
        """Resets the reconnect backoff to its shortest value."""
        self._backoff_ms = self._session_backoff_ms = defaults.AGENT_BACKOFF_FIRST_MS
