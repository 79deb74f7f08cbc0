"""The values that the core exchanges with its driver."""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum
from typing import override

from orch_consensus.datastore import Role
from orch_consensus.entries import Entry
from orch_consensus.membership import Membership, SnapshotMeta
from orch_raft.core.messages import Message
from orch_raft.core.progress import ProgressState
from orch_raft.log.records import HardState


@dataclass(frozen=True, slots=True)
class Recovered:
    """The state that a member read from disk."""

    #: The latest hard state, or `HardState()` for a joining member.
    hard_state: HardState
    #: The snapshot that the state machine was restored from, or `NO_SNAPSHOT` for a joining member.
    snapshot: SnapshotMeta
    #: Consecutive log entries. They may overlap the snapshot.
    entries: Sequence[Entry] = ()


#: Placeholder for a member without a snapshot. Such a member has no membership and never campaigns.
NO_SNAPSHOT = SnapshotMeta(0, 0, Membership(()))


@dataclass(frozen=True, slots=True)
class ConfirmedRead:
    """A read that may be served once `index` has been applied locally."""

    context: bytes
    index: int


@dataclass(frozen=True, slots=True)
class Proposed:
    """The position at which the leader appended a proposal.

    The proposal only succeeds if entries with this term and these indexes are committed.
    """

    term: int
    first_index: int
    last_index: int


class RefusalReason(Enum):
    """The reason why a request was refused."""

    NOT_LEADER = "this member is not the leader"
    TRANSFERRING = "a leadership transfer is in progress"
    TOO_MUCH_UNCOMMITTED = "too much data is uncommitted"
    TOO_MANY_READS = "too many reads are pending"
    NO_LEADER = "no leader is known"
    #: A new leader must first commit an entry of its own term.
    TERM_NOT_COMMITTED = "the new leader has not committed an entry yet"
    CHANGE_IN_FLIGHT = "another membership change is in progress"
    CHANGE_INVALID = "the membership change is invalid"
    LEARNER_BEHIND = "the learner has not caught up"
    QUORUM_AT_RISK = "the reachable voters would no longer form a quorum"
    CANNOT_TAKE_OVER = "the member cannot take over"


@dataclass(frozen=True, slots=True)
class Refused:
    """The result of a request that the Raft core refused, with the reason. The request had no effect."""

    reason: RefusalReason
    #: A human-readable clause, such as "it is not a member".
    detail: str = ""

    @override
    def __str__(self) -> str:
        return f"{self.reason.value}: {self.detail}" if self.detail else self.reason.value


@dataclass(frozen=True, slots=True)
class PeerStatus:
    """The replication progress and the reachability of another member, as the leader sees them."""

    raft_id: int
    #: Highest index known to be persisted on the member.
    match: int
    state: ProgressState
    #: Whether the member responded within the last election timeout.
    reachable: bool


@dataclass(frozen=True, slots=True)
class Ready:
    """A batch of work for the driver. `RaftNode` describes how to process it."""

    #: The new term, vote and commit index, or None if unchanged. Write it before `entries`, in the same batch.
    hard_state: HardState | None
    #: A received snapshot. Install it, reset the log, restore the state machine and call `RaftNode.snapshot_persisted`.
    snapshot: SnapshotMeta | None
    #: Entries to append. An entry at an existing index replaces the log from that index onwards.
    entries: Sequence[Entry]
    #: Whether the term, vote, entries or snapshot changed. A change to the commit index alone needs no sync.
    must_sync: bool
    #: Messages that may be sent immediately.
    messages: Sequence[Message]
    #: Messages that must wait until this Ready and all earlier ones are durable.
    messages_after_sync: Sequence[Message]
    #: Entries to apply exactly once, in order.
    committed: Sequence[Entry]
    #: Local reads that were confirmed.
    reads: Sequence[ConfirmedRead]
    #: Contexts of local reads that were refused and should be retried.
    refused_reads: Sequence[bytes]
    role: Role
    term: int
    #: ID of the current leader, or 0 if unknown.
    leader_id: int
    #: Whether this member was permanently removed from the cluster.
    removed: bool
    #: Index of the last log entry, including `entries`.
    last_index: int
    #: Term of the last log entry.
    last_term: int
