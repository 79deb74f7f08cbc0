"""Configuration of the Raft core."""

from dataclasses import dataclass

_MIB = 1024 * 1024


@dataclass(frozen=True, slots=True)
class CoreConfig:
    """The limits and timers of the Raft core. Times are in ticks, which are calls to `RaftNode.tick`."""

    #: ID of this member. Must be positive.
    raft_id: int
    #: The minimum election timeout; the actual one is randomised up to twice this value. A leader steps down if it has
    #: not heard from a quorum for this long.
    election_ticks: int = 10
    #: The heartbeat interval. Should be well below `election_ticks`.
    heartbeat_ticks: int = 1
    #: Maximum entry data in one APPEND. A larger entry is sent on its own.
    max_append_bytes: int = 1 * _MIB
    #: Maximum unacknowledged APPENDs per follower. Limits the memory that a slow follower ties up.
    max_inflight_appends: int = 256
    #: Maximum unacknowledged entry data per follower.
    max_inflight_bytes: int = 16 * _MIB
    #: Maximum uncommitted entry data on the leader. Further proposals are refused.
    max_uncommitted_bytes: int = 64 * _MIB
    #: Maximum committed entry data in one `Ready`. A single entry may exceed it.
    max_apply_bytes: int = 4 * _MIB
    #: Maximum number of reads awaiting confirmation.
    max_waiting_reads: int = 4096
    #: How much entry data the log may hold in memory before the entries that the snapshot covers are evicted.
    memory_bytes: int = 64 * _MIB
    #: How far a learner may lag behind the leader and still be promoted.
    promotion_lag_entries: int = 1024
    #: If true, a new commit index is only sent with the next APPEND or heartbeat, or when the driver calls
    #: `RaftNode.announce_commit`. If false, it is sent immediately.
    lazy_commit: bool = True

    def __post_init__(self) -> None:
        """Validates the configuration.

        Raises:
            ValueError: A value is out of range.
        """
        if self.raft_id <= 0:
            raise ValueError("raft_id must be positive")
        if self.heartbeat_ticks < 1 or self.election_ticks <= self.heartbeat_ticks:
            raise ValueError("election_ticks must be above heartbeat_ticks, which must be at least 1")
        limits = (
            self.max_append_bytes,
            self.max_inflight_appends,
            self.max_inflight_bytes,
            self.max_uncommitted_bytes,
            self.max_apply_bytes,
            self.max_waiting_reads,
        )
        if min(limits) < 1:
            raise ValueError("every limit must be at least 1")
