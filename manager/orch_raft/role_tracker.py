"""Tracks this member's role and publishes leadership changes."""

from orch_consensus.datastore import LeadershipChange, Role
from orch_consensus.leadership import LeadershipFeed
from orch_raft.core.messages import NO_MEMBER
from orch_raft.core.node import RaftNode
from orch_support import loggers

_log = loggers.get("raft")


class RoleTracker:
    """Tracks this member's role, term and leader as of the last loop iteration, and publishes changes.

    Args:
        feed: Receives leadership changes.
        term: The term at start-up.
    """

    def __init__(self, feed: LeadershipFeed, term: int) -> None:
        self._feed = feed
        self.role = Role.FOLLOWER
        self.term = term
        self.leader_id = NO_MEMBER
        self._announced = LeadershipChange(0, is_leader=False, leader_id=None)
        #: The last log index when this member was elected. Its leadership is announced once that index is applied.
        self._election_index = 0

    @property
    def is_leader(self) -> bool:
        """Whether this member is the leader and has applied all entries from earlier terms."""
        return self._announced.is_leader

    def update(self, core: RaftNode) -> bool:
        """Copies the role, term and leader from the Raft core, and returns whether the role or term changed."""
        changed = core.role is not self.role or core.term != self.term
        if changed and core.role is Role.LEADER:
            self._election_index = core.last_index
        self.role, self.term, self.leader_id = core.role, core.term, core.leader_id
        return changed

    def announce(self, applied_index: int) -> None:
        """Publishes the current leadership to the watchers if it has changed.

        This member is only announced as the leader once it has applied the log that it had when it was elected.
        """
        is_leader = self.role is Role.LEADER and applied_index >= self._election_index
        change = LeadershipChange(self.term, is_leader=is_leader, leader_id=self.leader_id or None)
        # Failed elections raise the term, but watchers already know that there is no leader.
        is_still_leaderless = not self.leader_id and not self._announced.leader_id
        if change != self._announced and not is_still_leaderless:
            self._publish(change)

    def announce_start(self) -> None:
        """Publishes the leadership at start-up, even if no leader is known."""
        self._publish(LeadershipChange(self.term, is_leader=False, leader_id=self.leader_id or None))

    def end(self, role: Role) -> None:
        """Sets the final role (stopped or failed), announces that there is no leader, and closes the feed."""
        self.role, self.leader_id = role, NO_MEMBER
        self._publish(LeadershipChange(self.term, is_leader=False, leader_id=None))
        self._feed.close()

    def _publish(self, change: LeadershipChange) -> None:
        if change.is_leader != self._announced.is_leader or change.leader_id != self._announced.leader_id:
            _log.info(
                "raft.leader_changed",
                term=change.term,
                leader=f"{change.leader_id:x}" if change.leader_id else "none",
                is_leader=change.is_leader,
            )
        self._announced = change
        self._feed.publish(change)
