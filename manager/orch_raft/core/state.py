"""The in-memory state of a member, which the other modules of the core operate on."""

import random
from dataclasses import dataclass, field

from orch_consensus.datastore import Role
from orch_consensus.membership import Membership, SnapshotMeta
from orch_consensus.quorum import majority
from orch_raft.core.config import CoreConfig
from orch_raft.core.log import RaftLog
from orch_raft.core.messages import NO_MEMBER, Message, MessageKind
from orch_raft.core.progress import Progress
from orch_raft.core.ready import ConfirmedRead


@dataclass(slots=True)
class Outbox:
    """The output that the core collects for the driver's next `Ready`: messages, reads and a snapshot."""

    #: Messages that may be sent immediately.
    messages: list[Message] = field(default_factory=list)
    #: Messages that must wait for pending writes.
    after_sync: list[Message] = field(default_factory=list)
    #: Local reads that were confirmed.
    reads: list[ConfirmedRead] = field(default_factory=list)
    #: Contexts of local reads that were refused.
    refused_reads: list[bytes] = field(default_factory=list)
    #: A snapshot to install.
    snapshot: SnapshotMeta | None = None

    def clear(self) -> None:
        """Empties the outbox without modifying the lists that a Ready now owns."""
        self.messages = []
        self.after_sync = []
        self.reads = []
        self.refused_reads = []
        self.snapshot = None


@dataclass(slots=True)
class ReadRequest:
    """A ReadIndex request that waits on the leader until a quorum has confirmed the leadership."""

    #: The identifier chosen by the reader.
    context: bytes
    #: ID of the requesting member.
    reader_id: int


@dataclass(slots=True)
class ReadQueue:
    """The leader's pending ReadIndex requests."""

    #: Requests waiting for the next round.
    waiting: list[ReadRequest] = field(default_factory=list)
    #: Requests in the current round.
    confirming: list[ReadRequest] = field(default_factory=list)
    #: Number of the latest round in this term.
    round: int = 0
    #: The commit index at the start of that round.
    index: int = 0


@dataclass(frozen=True, slots=True)
class Suspicion:
    """A follower's suspicion that the leader's process has exited. It may be false, and it expires."""

    leader_id: int
    term: int
    #: The tick at which the suspicion lapses.
    until: int


@dataclass(slots=True, eq=False)
class MemberState:
    """The Raft state of one member."""

    config: CoreConfig
    log: RaftLog
    #: The effective membership, including all changes in the log.
    membership: Membership
    #: The membership as of the applied index, which is final.
    applied_membership: Membership
    rng: random.Random
    #: `currentTerm` in figure 2 of the Raft paper. Persisted before any message that depends on it is sent.
    term: int
    #: `votedFor` in figure 2, persisted like `term`.
    vote: int
    role: Role = Role.FOLLOWER
    leader_id: int = NO_MEMBER
    #: Ticks since the member started.
    now: int = 0
    #: Ticks since a leader's message, a granted vote or a campaign last reset the election timer.
    election_elapsed: int = 0
    #: The current randomised election timeout in ticks.
    election_timeout: int = 0
    #: The latest suspicion that the leader has exited, which may have expired.
    suspicion: Suspicion | None = None
    #: Ticks since this leader last sent heartbeats.
    heartbeat_elapsed: int = 0
    #: Whether each member that has responded in the current campaign granted its vote, by Raft ID.
    votes: dict[int, bool] = field(default_factory=dict)
    #: Whether a leadership transfer triggered the current campaign.
    transferred: bool = False
    #: On the leader, the progress of every member including itself.
    peers: dict[int, Progress] = field(default_factory=dict)
    #: Target of the leadership transfer in progress.
    transfer_target: int = NO_MEMBER
    #: Ticks since the transfer started.
    transfer_elapsed: int = 0
    #: Index of the snapshot that the driver is installing, or 0.
    installing: int = 0
    #: Whether this member was permanently removed.
    removed: bool = False
    #: Whether the leader may have something new to send.
    replication_due: bool = False
    reads: ReadQueue = field(default_factory=ReadQueue)
    outbox: Outbox = field(default_factory=Outbox)
    #: IDs of the voters in `membership`.
    voter_ids: frozenset[int] = frozenset()
    #: Log indexes of the changes in `membership` that are not in `applied_membership` yet.
    known_changes: list[int] = field(default_factory=list)

    @property
    def raft_id(self) -> int:
        """The ID of this member."""
        return self.config.raft_id

    @property
    def is_leader(self) -> bool:
        """Whether this member is the leader."""
        return self.role is Role.LEADER

    @property
    def suspect_id(self) -> int:
        """The ID of this term's leader while it is suspected to have exited, or else 0."""
        suspicion = self.suspicion
        if suspicion is None or suspicion.term != self.term or self.now >= suspicion.until:
            return NO_MEMBER
        return suspicion.leader_id

    @property
    def quorum(self) -> int:
        """The number of voters that form a majority."""
        return majority(len(self.voter_ids))

    @property
    def is_electable(self) -> bool:
        """Whether this member may be elected, because it is a voter in the effective or the applied membership.

        A member stays electable until its removal or demotion is committed, because it may hold the only copy of that
        entry and so be the only member that can win an election (thesis, section 4.2.2).
        """
        return self.raft_id in self.voter_ids or any(
            member.raft_id == self.raft_id for member in self.applied_membership.voters
        )

    def is_reachable(self, peer: Progress) -> bool:
        """Returns whether a peer responded within the last election timeout."""
        return peer.raft_id == self.raft_id or self.now - peer.contact_tick <= self.config.election_ticks

    @property
    def has_committed_in_term(self) -> bool:
        """Whether an entry of the current term is committed, which proves that the commit index is up to date."""
        return self.log.term(self.log.commit) == self.term

    def send(self, message: Message) -> None:
        """Queues a message for immediate sending."""
        self.outbox.messages.append(message)

    def send_after_sync(self, message: Message) -> None:
        """Queues a message to be sent once all pending writes are durable."""
        self.outbox.after_sync.append(message)

    def reset_election_timer(self) -> None:
        """Restarts the election timer with a random timeout to avoid split votes (Raft paper, section 5.2)."""
        self.election_elapsed = 0
        self.election_timeout = self.rng.randrange(self.config.election_ticks, 2 * self.config.election_ticks)

    def refuse_read(self, request: ReadRequest) -> None:
        """Refuses a ReadIndex request from this member or another, so that the requester retries it."""
        if request.reader_id == self.raft_id:
            self.outbox.refused_reads.append(request.context)
        else:
            self.send(
                Message(
                    MessageKind.READ_INDEX_RESPONSE,
                    self.raft_id,
                    request.reader_id,
                    self.term,
                    reject=True,
                    context=request.context,
                )
            )
