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
type SnapshotWriter = Callable[[BinaryIO], None]
#: Replaces the live state with the state read from a snapshot. Called once, on the event loop.
type SnapshotInstaller = Callable[[], None]
#: How far the term jumps ahead after a restore. This is far more than elections could ever add.
TERMS_AHEAD = 1 << 20


def term_after_restore(term: int, now_unix_s: float) -> int:
    """Returns the Raft term with which a cluster resumes after a restore from an older state.

    `term` is the last term in the restored state. Agents reject a leader whose term is lower than one that they have
    already seen, and the restored state has no record of later elections or restores. The result is therefore far above
    `term`, and also grows with the clock, so that it exceeds the terms chosen by earlier restores.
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
    """A manager that takes part in the datastore, either as a voter or as a learner."""

    #: The member's ID in the datastore: a random 63-bit number that is never reused.
    raft_id: int
    #: ID of the node in the store and in its certificate.
    node_id: str
    #: The `host:port` at which the other members reach this member. May be empty in a single-member cluster.
    address: str = ""
    #: Whether the member is a voter, or a learner that only receives the log.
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
    """A request to add, promote, demote or remove one member, or to change its address."""

    action: MembershipAction
    member: Member


@dataclass(frozen=True, slots=True)
class Applied:
    """The result of a proposal whose log entry has been committed and applied."""

    #: Log index of the entry.
    index: int
    #: Term of the leader that wrote the entry.
    term: int
    #: The return value of `StateMachine.apply`.
    result: object


@dataclass(frozen=True, slots=True)
class LeadershipChange:
    """A notification of who leads the cluster in which term, as seen by this member."""

    term: int
    #: Whether this member is the leader and has applied all entries from earlier terms.
    is_leader: bool
    #: Raft ID of the leader, or None if unknown.
    leader_id: int | None


@dataclass(frozen=True, slots=True)
class PeerProgress:
    """The replication progress and the reachability of another member, as the leader sees them."""

    raft_id: int
    #: Highest index known to be persisted on the member.
    match_index: int
    #: Whether the member responded within the last election timeout.
    reachable: bool
    #: Whether the member has caught up enough to be promoted.
    caught_up: bool


@dataclass(frozen=True, slots=True)
class EndpointStatus:
    """The result of the latest health check of one endpoint (client URL) of an external datastore."""

    url: str
    #: Why the endpoint cannot be used, or "" if it is healthy. The measurements below are only set if it answered.
    problem: str = ""
    #: ID of the datastore's member behind the endpoint.
    member_id: int = 0
    #: Whether that member is the leader of the external datastore (not of the managers).
    is_leader: bool = False
    version: str = ""
    #: Duration of a linearizable read through this endpoint.
    latency_s: float = 0.0
    #: Size of the database file, which counts against the quota.
    size_bytes: int = 0
    #: The part of `size_bytes` that is in use, and that defragmentation therefore cannot free.
    in_use_bytes: int = 0
    #: The size at which the datastore refuses writes, or 0 if the datastore does not report it.
    quota_bytes: int = 0
    #: What an operator can do about `problem`.
    advice: str = ""


@dataclass(frozen=True, slots=True)
class ExternalDatastoreStatus:
    """The health of an external datastore (etcd), as this manager measured it in the last few seconds."""

    #: The prefix of all this cluster's keys in the datastore.
    prefix: str
    endpoints: tuple[EndpointStatus, ...]
    #: The number of the datastore's voting members, including members without a configured endpoint. It is 0 until the
    #: datastore has answered.
    voters: int = 0
    #: Whether the datastore refuses writes because it is out of space.
    is_full: bool = False
    #: When the client certificate expires, or 0 if there is none.
    certificate_expiry_unix_ms: int = 0
    #: Why the settings or certificates on disk cannot be used, or None if they can. Meanwhile the manager keeps using
    #: the last ones that it read successfully.
    file_problem: ExternalDatastoreError | None = None

    @property
    def failure_tolerance(self) -> int:
        """How many more members of the external datastore can fail before it loses its quorum.

        Only members with a healthy endpoint count as alive.
        """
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
    #: Why the datastore stopped itself, for example because this member was removed, or "" if it has not failed.
    failure: str = ""
    #: Why the external datastore cannot be used right now, or None if it can. This member keeps retrying.
    problem: ExternalDatastoreError | None = None
    #: The health of the external datastore, or None if the managers store the log themselves.
    external: ExternalDatastoreStatus | None = None

    @classmethod
    def before_start(cls, member_id: int = 0, role: Role = Role.STOPPED) -> DatastoreStatus:
        """Returns a placeholder status, with no members or log, for a datastore that has not read its state."""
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
    """The state machine to which a datastore applies its log, which in a manager is the store.

    Every method must be deterministic, so that all members reach the same state.
    """

    def apply(self, index: int, term: int, data: bytes) -> object:
        """Applies a committed entry and returns the result for its proposer.

        The datastore calls this on the event loop, in log order. Any exception is fatal (`ApplyFailed`), so to reject
        an entry, return a result that says so.
        """
        ...

    def snapshot(self) -> SnapshotWriter:
        """Captures a consistent view of the state, and returns a function that writes the view to a stream.

        This method runs on the event loop, so it must be cheap. The returned function runs in a worker thread.
        """
        ...

    def restore(self, stream: BinaryIO) -> SnapshotInstaller:
        """Reads a snapshot from a stream, and returns a function that installs it as the live state.

        This method runs in a worker thread, so it must not touch the live state itself.
        """
        ...


class Observer:
    """Hooks through which a datastore reports metrics. They do nothing unless a subclass overrides them.

    Overrides must be fast and must not raise. `synced`, `log_rolled` and `snapshot_written` may be called from worker
    threads. The other hooks are called on the event loop.
    """

    def committed(self, duration_s: float) -> None:
        """Records the time from submitting a proposal until it was applied."""

    def synced(self, duration_s: float, entries: int, size_bytes: int) -> None:
        """Records that a batch of entries was written durably to the log."""

    def log_rolled(self, segments: int) -> None:
        """Records the number of log segment files, after a new segment was started."""

    def snapshot_written(self, duration_s: float, size_bytes: int) -> None:
        """Records that a snapshot was saved."""

    def snapshot_failed(self) -> None:
        """Records that a snapshot could not be written."""

    def proposal_failed(self, error_name: str) -> None:
        """Records that a proposal failed, with the class name of the error that it raised."""

    def election_started(self) -> None:
        """Records that this member started an election."""

    def loop_stalled(self, duration_s: float) -> None:
        """Records how long the event loop was blocked."""

    def snapshot_sent(self, *, ok: bool) -> None:
        """Records whether a snapshot was delivered to another member."""

    def snapshot_installed(self, duration_s: float) -> None:
        """Records that a snapshot from the leader replaced the local state."""


class Datastore(Protocol):
    """The interface of a datastore: a replicated log to which only the elected leader may write.

    The embedded Raft and etcd both implement it. The module's docstring lists the guarantees.
    """

    @property
    def quorum(self) -> Quorum:
        """This datastore's rules for how many managers must be alive, and when a manager may be removed."""
        ...

    async def start(self) -> None:
        """Recovers the stored state and starts participating in the cluster.

        A member that has not joined yet, or cannot use its external datastore, starts without the state and receives it
        later.

        Raises:
            StorageError: The state directory is unusable. It was not modified.
            FatalError: The datastore failed during recovery.
        """
        ...

    async def stop(self) -> None:
        """Stops the datastore. Calling this again has no effect.

        The write in progress is finished, the remaining proposals fail, and the lock on the state directory is
        released.
        """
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
        """Waits until a local read is linearizable, and returns the index of the last applied entry.

        When this returns, the local state machine contains every write that was acknowledged before the call.

        Raises:
            NotLeader, ReadUnconfirmed, DatastoreStopped, ExternalDatastoreError: The local state may be stale.
        """
        ...

    @property
    def term(self) -> int:
        """The current term. This is the same value as in `status`, but much cheaper to get."""
        ...

    @property
    def members(self) -> tuple[Member, ...]:
        """The current voters and learners, which `status` also reports."""
        ...

    def status(self) -> DatastoreStatus:
        """Returns this member's role, term, log positions and view of the other members."""
        ...

    def leadership(self) -> AsyncIterator[LeadershipChange]:
        """Yields the current leadership, then every change until the datastore stops.

        A slow reader misses intermediate changes and gets only the latest.
        """
        ...

    async def change_membership(self, change: MembershipChange, *, timeout_s: float) -> Applied:
        """Proposes a membership change and waits until it is applied.

        Raises:
            MembershipError: The change was refused.
            ProposalError: The write failed, with any of the errors that `propose` raises.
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
