"""The interface between a datastore, which elects the leader and keeps the log, and its clients.

The store works with any datastore that gives these guarantees:

- `propose` returns only after the entry is durable on a quorum and applied locally.
- Every member applies the same entries in the same order, once per run of the process.
- A member announces its leadership only after applying every entry in its log.
- `ProposalOutcomeUnknown` is the only error after which a proposal may still take effect.
"""

from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from enum import Enum
from typing import BinaryIO, Protocol

from orch_consensus.errors import ExternalDatastoreError
from orch_consensus.quorum import Quorum, majority

#: Writes a consistent view of the state to a stream. Called once, in a worker thread.
SnapshotWriter = Callable[[BinaryIO], None]
#: Replaces the live state with the state read from a snapshot. Called once, on the event loop.
SnapshotInstaller = Callable[[], None]
#: More terms than elections ever use up.
TERMS_AHEAD = 1 << 20


def term_after_restore(term: int, now_unix_s: float) -> int:
    """Returns the term in which a cluster continues from an older state, whose last term is given.

    Agents reject a leader with an older term than they have seen, and the state knows nothing of later elections or
    restores. The clock puts the term ahead of those too.
    """
    return max(term + TERMS_AHEAD, int(now_unix_s) * TERMS_AHEAD)


class Role(Enum):
    """The role of a member (Raft paper, figure 4; thesis, section 9.6 for PRE_CANDIDATE)."""

    STOPPED = "stopped"
    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"
    FAILED = "failed"


class Suffrage(Enum):
    """Whether a member counts towards the quorum."""

    VOTER = "voter"
    LEARNER = "learner"


@dataclass(frozen=True, slots=True)
class Member:
    """One member of the cluster."""

    #: A random 63-bit number that is never reused.
    raft_id: int
    #: ID of the node in the store and in its certificate.
    node_id: str
    #: The `host:port` at which other members reach it. May be empty in a single-member cluster.
    address: str = ""
    #: Whether it is a voter or a learner.
    suffrage: Suffrage = Suffrage.VOTER


class MembershipAction(Enum):
    """The type of a membership change. Only one change can be in flight at a time."""

    ADD_LEARNER = "add learner"
    PROMOTE = "promote learner to voter"
    DEMOTE = "demote voter to learner"
    REMOVE = "remove"
    UPDATE_ADDRESS = "update address"


@dataclass(frozen=True, slots=True)
class MembershipChange:
    """A change to a single member."""

    action: MembershipAction
    member: Member


@dataclass(frozen=True, slots=True)
class Applied:
    """The result of a successful proposal."""

    #: Log index of the entry.
    index: int
    #: Term of the leader that wrote it.
    term: int
    #: The return value of `StateMachine.apply`.
    result: object


@dataclass(frozen=True, slots=True)
class LeadershipChange:
    """The current leadership, as seen by this member."""

    term: int
    #: Whether this member is the leader and has applied all entries from earlier terms.
    is_leader: bool
    #: Raft ID of the leader, or None if unknown.
    leader_id: int | None


@dataclass(frozen=True, slots=True)
class PeerProgress:
    """The leader's view of another member."""

    raft_id: int
    #: Highest index known to be persisted on the member.
    match_index: int
    #: Whether the member responded within the last election timeout.
    reachable: bool
    #: Whether the member has caught up enough to be promoted.
    caught_up: bool


@dataclass(frozen=True, slots=True)
class EndpointStatus:
    """What one endpoint of an external datastore last reported."""

    url: str
    #: Why the endpoint cannot be used. Empty if it is healthy. The other fields are only set if it answered.
    problem: str = ""
    #: ID of the datastore's member behind the endpoint.
    member_id: int = 0
    #: Whether that member leads the datastore.
    is_leader: bool = False
    version: str = ""
    #: Duration of a linearizable read through this endpoint.
    latency_s: float = 0.0
    #: Size of the database file, which counts against the quota.
    size_bytes: int = 0
    #: The part of it that defragmentation cannot free.
    in_use_bytes: int = 0
    #: The size at which the datastore refuses writes, or 0 if it does not tell.
    quota_bytes: int = 0
    #: What to do about the problem.
    advice: str = ""


@dataclass(frozen=True, slots=True)
class ExternalDatastoreStatus:
    """The health of an external datastore, as seen by this member a few seconds ago at most."""

    #: What all of this cluster's keys start with.
    prefix: str
    endpoints: tuple[EndpointStatus, ...]
    #: The datastore's voting members, including those that no endpoint leads to. 0 until it has answered.
    voters: int = 0
    #: Whether it refuses writes for lack of space.
    is_full: bool = False
    #: When the client certificate expires, or 0 if there is none.
    certificate_expiry_unix_ms: int = 0
    #: Why the settings or certificates on disk cannot be used. The member works with those that it read earlier.
    file_problem: ExternalDatastoreError | None = None

    @property
    def failure_tolerance(self) -> int:
        """How many more of its members can fail, leaving it a quorum. Only members that have answered count."""
        # Several URLs may lead to the same member.
        healthy = {endpoint.member_id or endpoint.url for endpoint in self.endpoints if not endpoint.problem}
        return max(0, min(len(healthy), self.voters) - majority(self.voters))


@dataclass(frozen=True, slots=True)
class DatastoreStatus:
    """A point-in-time view of the datastore, for status output and metrics."""

    member_id: int
    role: Role
    term: int
    leader_id: int | None
    commit_index: int
    applied_index: int
    last_index: int
    last_snapshot_index: int
    waiting_proposals: int
    members: tuple[Member, ...]
    #: Progress of the other members. The embedded datastore sets it only on the leader.
    peers: tuple[PeerProgress, ...] = ()
    #: Raft IDs of former members.
    removed_ids: frozenset[int] = frozenset()
    #: Why the datastore stopped itself, for example because this member was removed. Empty otherwise.
    failure: str = ""
    #: Why the external datastore cannot be used right now. This member keeps trying.
    problem: ExternalDatastoreError | None = None
    #: The external datastore, or None if the managers store the log themselves.
    external: ExternalDatastoreStatus | None = None

    @classmethod
    def before_start(cls, member_id: int = 0, role: Role = Role.STOPPED) -> "DatastoreStatus":
        """Returns the status of a datastore that has not read its state."""
        return cls(
            member_id=member_id,
            role=role,
            term=0,
            leader_id=None,
            commit_index=0,
            applied_index=0,
            last_index=0,
            last_snapshot_index=0,
            waiting_proposals=0,
            members=(),
        )


class StateMachine(Protocol):
    """The replicated state machine. Every method must be deterministic."""

    def apply(self, index: int, term: int, data: bytes) -> object:
        """Applies a committed entry. Called on the event loop, in log order.

        Exceptions are fatal (`ApplyFailed`). To reject an entry, return a result that says so.
        """
        ...

    def snapshot(self) -> SnapshotWriter:
        """Captures a consistent view and returns a function that writes it.

        Runs on the event loop, so must be cheap.
        """
        ...

    def restore(self, stream: BinaryIO) -> SnapshotInstaller:
        """Reads a snapshot in a worker thread and returns a function that installs it.

        It must not touch the live state.
        """
        ...


class Observer:
    """Hooks for metrics, which do nothing by default. Overrides must be fast and must not raise.

    `synced`, `log_rolled` and `snapshot_written` may be called from worker threads, the others on the event loop.
    """

    def committed(self, duration_s: float) -> None:
        """Records the time from submitting a proposal until it was applied."""

    def synced(self, duration_s: float, entries: int, size_bytes: int) -> None:
        """Records that a batch was written and synced."""

    def log_rolled(self, segments: int) -> None:
        """Records the number of segments after a new one was started."""

    def snapshot_written(self, duration_s: float, size_bytes: int) -> None:
        """Records that a snapshot was saved."""

    def snapshot_failed(self) -> None:
        """Records that a snapshot could not be written."""

    def proposal_failed(self, error_name: str) -> None:
        """Records the class name of the error that a proposal raised."""

    def election_started(self) -> None:
        """Records that this member started a campaign."""

    def loop_stalled(self, duration_s: float) -> None:
        """Records how long the event loop was blocked."""

    def snapshot_sent(self, *, ok: bool) -> None:
        """Records whether a snapshot was delivered to another member."""

    def snapshot_installed(self, duration_s: float) -> None:
        """Records that a snapshot from the leader replaced the local state."""


class Datastore(Protocol):
    """A replicated log with one writer at a time."""

    @property
    def quorum(self) -> Quorum:
        """The rules about the number of managers."""
        ...

    async def start(self) -> None:
        """Recovers the state and starts participating in the cluster.

        A member that has not joined yet, or cannot use its external datastore, starts without the state and gets it
        later.

        Raises:
            StorageError: The state directory is unusable. It was not modified.
            FatalError: The datastore failed during recovery.
        """
        ...

    async def stop(self) -> None:
        """Finishes the current write, fails the remaining proposals and releases the directory. Idempotent."""
        ...

    async def wait_stopped(self) -> None:
        """Waits for the datastore to stop.

        Raises:
            FatalError: The datastore failed, and the process must exit.
        """
        ...

    async def propose(self, data: bytes, *, timeout_s: float) -> Applied:
        """Proposes an entry and waits until it is durable and applied.

        Raises:
            NotLeader, ProposalTooLarge, ProposalQueueFull, DatastoreStopped, ExternalDatastoreError: Nothing was
                written.
            ProposalOutcomeUnknown: Leadership was lost, the datastore stopped or `timeout_s` expired.
        """
        ...

    async def read_barrier(self) -> int:
        """Waits until a local read is linearizable, and returns the applied index.

        Raises:
            NotLeader, ReadUnconfirmed, DatastoreStopped, ExternalDatastoreError: The local state may be stale.
        """
        ...

    @property
    def term(self) -> int:
        """The current term, as in `status`, which costs much more."""
        ...

    @property
    def members(self) -> tuple[Member, ...]:
        """The current members, as in `status`."""
        ...

    def status(self) -> DatastoreStatus:
        """Returns the current status."""
        ...

    def leadership(self) -> AsyncIterator[LeadershipChange]:
        """Yields the current leadership, then every change until the datastore stops.

        Slow readers skip to the latest.
        """
        ...

    async def change_membership(self, change: MembershipChange, *, timeout_s: float) -> Applied:
        """Proposes a membership change and waits until it is applied.

        Raises:
            MembershipError: The change was refused.
            ProposalError: As for `propose`.
        """
        ...

    async def transfer_leadership(self, to_raft_id: int, *, timeout_s: float) -> None:
        """Transfers leadership to another voter.

        Raises:
            MembershipError: The target cannot take over.
        """
        ...

    async def set_unlock_key(self, unlock_key: bytes | None) -> None:
        """Encrypts this member's key file with an unlock key (autolock), or decrypts it if the key is None.

        Raises:
            DatastoreStopped: The datastore is not running.
            DurabilityLost: A disk operation failed.
        """
        ...
