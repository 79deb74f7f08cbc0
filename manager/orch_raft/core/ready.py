"""What goes in at the start and comes out at each turn."""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum

from orch_raft.core.messages import Message
from orch_raft.core.progress import Pace
from orch_raft.engine import Role
from orch_raft.log.records import Entry, HardState
from orch_raft.membership import Membership, SnapshotMeta


@dataclass(frozen=True, slots=True)
class Recovered:
    """What a member had on disk."""

    #: The latest one; `HardState()` for a member that joins.
    hard_state: HardState
    #: The newest one, from which the state machine was restored. A joiner has none: `NO_SNAPSHOT`.
    snapshot: SnapshotMeta
    #: Those of the log in order, without gaps. They may begin at or before the snapshot's index, or be none.
    entries: Sequence[Entry] = ()


#: Stands for the snapshot of a member that has none yet: it belongs to no cluster and never campaigns.
NO_SNAPSHOT = SnapshotMeta(0, 0, Membership(()))


@dataclass(frozen=True, slots=True)
class ConfirmedRead:
    """A read that may be served once everything up to `index` is applied here."""

    context: bytes
    index: int


@dataclass(frozen=True, slots=True)
class Proposed:
    """Entries that a leader took into its log.

    They may still be lost: only a committed entry of this term and index counts.
    """

    term: int
    first_index: int
    last_index: int


class RefusalReason(Enum):
    """Why nothing was done."""

    NOT_LEADER = "this member does not lead"
    TRANSFERRING = "leadership is being handed to another member"
    TOO_MUCH_UNCOMMITTED = "too much is uncommitted already"
    TOO_MANY_READS = "too many reads wait already"
    NO_LEADER = "no leader is known"
    #: A new leader first commits an entry of its own term.
    TERM_NOT_COMMITTED = "the leader is new and has committed nothing yet"
    CHANGE_IN_FLIGHT = "another change of the members is under way"
    CHANGE_INVALID = "the change does not fit the members"
    LEARNER_BEHIND = "the learner has not caught up"
    QUORUM_AT_RISK = "the voters that can be reached would be no quorum afterwards"
    CANNOT_TAKE_OVER = "the member cannot take over"


@dataclass(frozen=True, slots=True)
class Refused:
    """Nothing was done, and nothing of it will take effect."""

    #: The class of reason.
    reason: RefusalReason
    #: A clause for people, such as "it is no member".
    detail: str = ""

    def __str__(self) -> str:
        return f"{self.reason.value}: {self.detail}" if self.detail else self.reason.value


@dataclass(frozen=True, slots=True)
class PeerStatus:
    """How the leader sees another member."""

    #: Which one.
    raft_id: int
    #: Last index known to be on its disk.
    match: int
    #: How it is sent to.
    pace: Pace
    #: It was heard of within an election timeout.
    reachable: bool
    #: Since it was heard of, or since the leader began to lead.
    silent_ticks: int


@dataclass(frozen=True, slots=True)
class Ready:
    """One turn's work for the driver, in the order of the attributes. See `RaftNode` for the rules."""

    #: Changed term, vote or commit, to be written before `entries` in the same batch. None: unchanged.
    hard_state: HardState | None
    #: One that arrived and counts: make it the member's snapshot, reset the log to go on after it, restore the state
    #: machine from it, then call `RaftNode.snapshot_persisted`.
    snapshot: SnapshotMeta | None
    #: To append. One at or before an index written earlier replaces that one and all after it.
    entries: Sequence[Entry]
    #: Term, vote, entries or snapshot changed. When False a changed commit index may be written without a sync, or with
    #: the next batch.
    must_sync: bool
    #: May leave at once.
    messages: Sequence[Message]
    #: May leave only when this and every earlier Ready are on stable storage.
    messages_after_sync: Sequence[Message]
    #: Entries to apply, in order, each once.
    committed: Sequence[Entry]
    #: Confirmed reads of this member.
    reads: Sequence[ConfirmedRead]
    #: Contexts of reads of this member that found no leader to confirm them; ask again.
    refused_reads: Sequence[bytes]
    #: What this member is now.
    role: Role
    #: Its term.
    term: int
    #: Who leads in that term, 0 while unknown.
    leader_id: int
    #: This member was removed from the cluster, for good.
    removed: bool
    #: Last entry of the log, with this Ready's entries.
    last_index: int
    #: Its term.
    last_term: int
