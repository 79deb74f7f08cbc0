"""The messages that members exchange."""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum

from orch_consensus.entries import Entry
from orch_consensus.membership import SnapshotMeta

#: Placeholder ID for no leader, no vote or no transfer target.
NO_MEMBER = 0


class MessageKind(IntEnum):
    """The message types. The values match `RaftMessageType` in raft.proto."""

    #: AppendEntries in the Raft paper.
    APPEND = 1
    APPEND_RESPONSE = 2
    #: Asks whether the receiver would grant its vote, without changing any term (thesis, section 9.6).
    PRE_VOTE = 3
    PRE_VOTE_RESPONSE = 4
    #: RequestVote in the Raft paper.
    VOTE = 5
    VOTE_RESPONSE = 6
    #: Asserts leadership and carries the commit index.
    HEARTBEAT = 7
    HEARTBEAT_RESPONSE = 8
    #: Outgoing: asks the driver to send a snapshot. Incoming: a complete snapshot has been staged on disk.
    SNAPSHOT = 9
    #: Tells the target of a leadership transfer to campaign immediately (thesis, section 3.10).
    TIMEOUT_NOW = 10
    #: A follower asks its leader for an index at which a read is linearizable (thesis, section 6.4).
    READ_INDEX = 11
    READ_INDEX_RESPONSE = 12
    #: Notifies the receiver that it was permanently removed from the cluster.
    REMOVED = 13


@dataclass(frozen=True, slots=True)
class Message:
    """A Raft message. Fields that its kind does not use keep their defaults."""

    kind: MessageKind
    #: Raft ID of the sender.
    sender: int
    #: Raft ID of the receiver.
    to: int
    #: The sender's term. In PRE_VOTE and a granted PRE_VOTE_RESPONSE, the term of the proposed election.
    term: int
    #: APPEND: the index before `entries`. APPEND_RESPONSE: the last persisted matching index or, with `reject`, the
    #: `index` of the rejected APPEND. PRE_VOTE and VOTE: the candidate's last index.
    #: READ_INDEX_RESPONSE: the read index.
    index: int = 0
    #: Term of the entry at `index` in APPEND, PRE_VOTE, VOTE.
    log_term: int = 0
    #: The leader's commit index. In HEARTBEAT it is capped at the receiver's match index.
    commit: int = 0
    #: The entries of an APPEND. Messages with the same entries share one object, so the transport can encode it once.
    entries: Sequence[Entry] = ()
    #: Whether this response rejects the request.
    reject: bool = False
    #: In a rejecting APPEND_RESPONSE, the last index at which the logs may match.
    hint_index: int = 0
    #: Term of the entry at `hint_index`.
    hint_term: int = 0
    #: Identifies the read in READ_INDEX, or the read round in HEARTBEAT. Responses echo it.
    context: bytes = b""
    #: The metadata of a SNAPSHOT.
    snapshot: SnapshotMeta | None = None
    #: In VOTE, marks a leadership transfer, which overrides the leader lease.
    transfer: bool = False
    #: In HEARTBEAT_RESPONSE, the sender's `watchdog.Load`. The core neither sets nor reads it.
    load: int = 0
