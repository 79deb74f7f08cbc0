"""The leader's record of each follower's progress, and the quorum arithmetic (Raft paper, section 5.4)."""

from collections import deque
from collections.abc import Iterable
from enum import Enum

from orch_consensus.quorum import majority


class ProgressState(Enum):
    """How the leader replicates to a follower."""

    #: Send one APPEND at a time until the match index is found.
    PROBE = "probe"
    #: Pipeline APPENDs without waiting for responses.
    REPLICATE = "replicate"
    #: Send no APPENDs while a snapshot is in flight.
    SNAPSHOT = "snapshot"


class Progress:
    """The leader's record of how much of the log one member has. The leader also keeps one for itself."""

    __slots__ = (
        "commit_sent",
        "contact_tick",
        "inflight",
        "match",
        "next_index",
        "pending_snapshot",
        "probe_sent",
        "raft_id",
        "read_round",
        "state",
    )

    def __init__(self, raft_id: int, next_index: int, contact_tick: int) -> None:
        self.raft_id = raft_id
        #: Highest index known to be persisted on the member and to match the leader's log.
        self.match = 0
        #: Index of the next entry to send.
        self.next_index = next_index
        self.state = ProgressState.PROBE
        #: Index of the snapshot in flight.
        self.pending_snapshot = 0
        #: Whether a probe is awaiting its response.
        self.probe_sent = False
        #: Last index of each unacknowledged APPEND in the REPLICATE state.
        self.inflight: deque[int] = deque()
        #: Tick of the member's last response.
        self.contact_tick = contact_tick
        #: Highest commit index sent to the member.
        self.commit_sent = 0
        #: Latest read round that the member confirmed.
        self.read_round = 0

    def _enter(self, state: ProgressState) -> None:
        self.state = state
        self.probe_sent = False
        self.pending_snapshot = 0
        self.inflight.clear()

    def become_probe(self, next_index: int | None = None) -> None:
        """Switches to PROBE, which sends one APPEND at a time to find where the member's log matches."""
        self._enter(ProgressState.PROBE)
        self.next_index = max(self.match + 1, next_index or 0)

    def become_replicate(self) -> None:
        """Switches to REPLICATE, which pipelines APPENDs starting after the match index."""
        self._enter(ProgressState.REPLICATE)
        self.next_index = self.match + 1

    def become_snapshot(self, index: int) -> None:
        """Pauses replication until the snapshot at `index` is delivered."""
        self._enter(ProgressState.SNAPSHOT)
        self.pending_snapshot = index

    def sent(self, last_index: int) -> None:
        """Records that entries through `last_index` were sent."""
        if self.state is ProgressState.REPLICATE:
            if last_index >= self.next_index:
                self.next_index = last_index + 1
                self.inflight.append(last_index)
        else:
            self.probe_sent = True

    def accepted(self, index: int) -> bool:
        """Records that the member has acknowledged the log through `index`.

        Returns whether the match index advanced.
        """
        inflight = self.inflight
        while inflight and inflight[0] <= index:
            inflight.popleft()
        self.next_index = max(self.next_index, index + 1)
        if index <= self.match:
            return False
        self.match = index
        return True

    def refused(self, index: int, hint_index: int) -> bool:
        """Lowers `next_index` after the member rejected the APPEND whose entries follow `index`.

        Returns:
            False if the rejection is stale and was ignored: it is not for the latest probe, or the entry has since
            matched. True otherwise.
        """
        if self.state is ProgressState.REPLICATE:
            if index <= self.match:
                return False
            self.become_probe()
            return True
        if self.state is ProgressState.SNAPSHOT or index != self.next_index - 1:
            return False
        self.next_index = max(self.match + 1, min(index, hint_index + 1))
        self.probe_sent = False
        return True


def reached_by_quorum(values: Iterable[int]) -> int:
    """Returns the highest value that a majority of voters has reached, or 0 if there are no voters."""
    ranked = sorted(values, reverse=True)
    return ranked[majority(len(ranked)) - 1] if ranked else 0
