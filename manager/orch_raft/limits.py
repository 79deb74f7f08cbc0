"""The limits and intervals of the embedded datastore."""

from dataclasses import dataclass

from orch_proto.defaults import (
    ENTRY_BYTES,
    KEEP_ENTRIES,
    MIB,
    RAFT_ELECTION_MS,
    RAFT_HEARTBEAT_MS,
    SNAPSHOT_INTERVAL_BYTES,
    SNAPSHOT_INTERVAL_ENTRIES,
)

#: Ticks per heartbeat interval. Determines the resolution of the randomised election timeout.
TICKS_PER_HEARTBEAT = 2


@dataclass(frozen=True, slots=True)
class RaftOptions:
    """The tunable settings of the embedded datastore."""

    #: Maximum size of a proposal.
    max_proposal_bytes: int = ENTRY_BYTES
    #: Maximum entry data per sync.
    max_batch_bytes: int = 4 * MIB
    #: Maximum number of entries per sync.
    max_batch_entries: int = 1024
    #: Maximum number of queued proposals. Limits memory use.
    max_waiting_proposals: int = 4096
    #: Preallocated size of a log segment. Must fit a full batch.
    segment_bytes: int = 16 * MIB
    #: Entries applied between snapshots. Limits the replay at startup.
    snapshot_every_entries: int = SNAPSHOT_INTERVAL_ENTRIES
    #: Entry data applied between snapshots. Limits the replay when entries are large.
    snapshot_every_bytes: int = SNAPSHOT_INTERVAL_BYTES
    #: Entries kept before a snapshot, so that a slow follower can catch up from the log.
    keep_entries: int = KEEP_ENTRIES
    #: Size of an encrypted snapshot chunk. Limits memory use during reading and writing.
    snapshot_chunk_bytes: int = 256 * 1024
    #: The heartbeat interval.
    heartbeat_ms: int = RAFT_HEARTBEAT_MS
    #: The minimum election timeout. The actual one is randomised up to twice this value.
    election_ms: int = RAFT_ELECTION_MS
    #: How long a new commit index waits to be piggybacked on another message.
    commit_notice_ms: float = 2.0
    #: Maximum proposal batches in flight. A low value gives larger, more efficient batches.
    max_uncommitted_batches: int = 1
    #: Number of queued incoming messages above which reading from peers pauses.
    max_inbox_messages: int = 4096
    #: Size of the entry data in queued incoming messages above which reading from peers pauses.
    max_inbox_bytes: int = 64 * MIB

    def __post_init__(self) -> None:
        """Validates the options.

        Raises:
            ValueError: A value is out of range or conflicts with another.
        """
        if self.max_batch_bytes < self.max_proposal_bytes:
            raise ValueError("max_batch_bytes must be at least max_proposal_bytes: a batch holds at least one proposal")
        if self.segment_bytes < self.largest_frame_bytes:
            raise ValueError(
                f"segment_bytes must be at least {self.largest_frame_bytes}: a segment holds at least one full batch"
            )
        if self.heartbeat_ms < TICKS_PER_HEARTBEAT or self.election_ms < 3 * self.heartbeat_ms:
            raise ValueError(
                "election_ms must be at least three times heartbeat_ms, or one lost message triggers an election"
            )
        if self.max_batch_entries < 1 or self.max_waiting_proposals < 1 or self.snapshot_every_entries < 1:
            raise ValueError("max_batch_entries, max_waiting_proposals and snapshot_every_entries must be at least 1")

    @property
    def tick_s(self) -> float:
        """The duration of one tick."""
        return self.heartbeat_ms / 1000 / TICKS_PER_HEARTBEAT

    @property
    def election_ticks(self) -> int:
        """The minimum election timeout in ticks."""
        return round(self.election_ms / 1000 / self.tick_s)

    @property
    def largest_frame_bytes(self) -> int:
        """The smallest segment size that holds one full batch, including the overhead of its frame and entries."""
        return self.max_batch_bytes + 64 * self.max_batch_entries + 4096
