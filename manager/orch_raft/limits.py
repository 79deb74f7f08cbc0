"""Bounds and cadences of the consensus engine, each with its unit and its reason."""

from dataclasses import dataclass

from orch_proto.defaults import (
    ENTRY_BYTES,
    KEEP_ENTRIES,
    MIB,
    RAFT_ELECTION_MS,
    RAFT_HEARTBEAT_MS,
    SNAPSHOT_INTERVAL_ENTRIES,
)

#: Periods of the core's clock in one heartbeat: the election timer is drawn at this grain.
TICKS_PER_HEARTBEAT = 2


@dataclass(frozen=True, slots=True)
class EngineOptions:
    """What an operator or a test may tune."""

    #: Largest proposal; larger ones are refused before anything is written.
    max_proposal_bytes: int = ENTRY_BYTES
    #: Most bytes of entries written with one sync.
    max_batch_bytes: int = 4 * MIB
    #: Most entries written with one sync.
    max_batch_entries: int = 1024
    #: Proposals that may wait for the disk; bounds memory, more are refused.
    max_waiting_proposals: int = 4096
    #: Size a log segment is preallocated to; at least one full batch.
    segment_bytes: int = 16 * MIB
    #: Entries applied between two snapshots; bounds replay at start.
    snapshot_every_entries: int = SNAPSHOT_INTERVAL_ENTRIES
    #: Bytes of entries between two snapshots; bounds replay when entries are large.
    snapshot_every_bytes: int = 64 * MIB
    #: Entries kept behind a snapshot, so that a slow follower needs no snapshot.
    keep_entries: int = KEEP_ENTRIES
    #: Size of an encrypted piece of a snapshot; bounds memory while it is written and read.
    snapshot_chunk_bytes: int = 256 * 1024
    #: Between two heartbeats of a leader.
    heartbeat_ms: int = RAFT_HEARTBEAT_MS
    #: Silence of the leader until an election, at least; at most twice that.
    election_ms: int = RAFT_ELECTION_MS
    #: How long a new commit index waits for a message that it can ride on.
    commit_notice_ms: float = 2.0
    #: Batches of proposals under way at once. Few make large batches, which cost less.
    max_uncommitted_batches: int = 1
    #: Messages of other members that wait to be stepped; then no more are read from them.
    max_inbox_messages: int = 4096
    #: Data in them.
    max_inbox_bytes: int = 64 * MIB

    def __post_init__(self) -> None:
        """Refuse combinations that could not work.

        Raises:
            ValueError: a bound is below what another bound needs.
        """
        if self.max_batch_bytes < self.max_proposal_bytes:
            raise ValueError("max_batch_bytes must be at least max_proposal_bytes: a batch holds at least one proposal")
        # A frame adds its own header, tag and padding, and each entry some thirty bytes.
        largest_frame_bytes = self.max_batch_bytes + 64 * self.max_batch_entries + 4096
        if self.segment_bytes < largest_frame_bytes:
            raise ValueError(
                f"segment_bytes must be at least {largest_frame_bytes}: a segment holds at least one full batch"
            )
        if self.heartbeat_ms < TICKS_PER_HEARTBEAT or self.election_ms < 3 * self.heartbeat_ms:
            raise ValueError("election_ms must be at least three times heartbeat_ms, or a lost message elects a leader")
        if self.max_batch_entries < 1 or self.max_waiting_proposals < 1 or self.snapshot_every_entries < 1:
            raise ValueError("max_batch_entries, max_waiting_proposals and snapshot_every_entries must be at least 1")

    @property
    def tick_s(self) -> float:
        """Period of the core's clock."""
        return self.heartbeat_ms / 1000 / TICKS_PER_HEARTBEAT

    @property
    def election_ticks(self) -> int:
        """Of `election_ms`, in periods of the core's clock."""
        return round(self.election_ms / 1000 / self.tick_s)
