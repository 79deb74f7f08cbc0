"""The public interface of the Raft core, comparable to `RawNode` in etcd-io/raft."""

import random
from collections.abc import Sequence

from orch_consensus.datastore import MembershipChange, Role
from orch_consensus.entries import Entry
from orch_consensus.membership import Membership, SnapshotMeta
from orch_raft.core import election, reads, reconfiguration, replication, transfer
from orch_raft.core.config import CoreConfig
from orch_raft.core.dispatch import receive
from orch_raft.core.log import RaftLog
from orch_raft.core.messages import NO_MEMBER, Message
from orch_raft.core.ready import PeerStatus, Proposed, Ready, Recovered, Refused
from orch_raft.core.state import MemberState
from orch_raft.log.records import HardState


class RaftNode:
    """One member of a Raft cluster. It performs no I/O.

    The driver feeds it ticks (`tick`), messages (`step`), proposals and reads. It then takes a `Ready` and processes it
    as follows:

    1. Send `messages`. Replication need not wait for the leader's own disk (thesis, section 10.2.1).
    2. Install `snapshot`, if any. Write `hard_state` and then `entries` in one batch, and sync. Consecutive Readys
       may share a batch. If a sync fails, the process must exit.
    3. Once this Ready and all earlier ones are durable, call `persisted(ready)` and send `messages_after_sync`.
       If there is nothing to write and no write is pending, do this immediately.
    4. Apply `committed` in order and call `applied(index)`, which also applies membership changes. This step only
       has to wait for a snapshot to be restored, not for steps 2 and 3.
    5. Never snapshot beyond the last persisted entry, or the log on disk could end before its snapshot.

    The driver may take the next Ready before the previous one is persisted or applied. Messages may be lost,
    duplicated, delayed or reordered, but their sender must be authenticated. For an outgoing `SNAPSHOT` message, the
    driver sends its latest snapshot and calls `report_snapshot`. The receiver steps the message once the complete
    snapshot is staged on disk.

    No method blocks, and all may be called in any state.
    """

    def __init__(self, config: CoreConfig, recovered: Recovered, rng: random.Random) -> None:
        """Creates a follower from recovered state.

        Args:
            config: Limits and timers.
            recovered: The state read from disk. The state machine must already be restored from its snapshot.
            rng: Randomises the election timeout.

        Raises:
            ValueError: The recovered state is inconsistent.
        """
        self._state = MemberState(
            config=config,
            log=RaftLog(recovered, config.memory_bytes),
            membership=recovered.snapshot.membership,
            applied_membership=recovered.snapshot.membership,
            rng=rng,
            term=max(recovered.hard_state.term, recovered.snapshot.term),
            vote=recovered.hard_state.vote,
        )
        state = self._state
        if state.log.last_term > state.term:
            # A torn write cannot cause this, because the hard state precedes the entries in every batch.
            raise ValueError(f"the log has entries of term {state.log.last_term}, but the stored term is {state.term}")
        if recovered.hard_state.term < state.term:
            state.vote = NO_MEMBER  # the stored vote belongs to an earlier term
        reconfiguration.refresh(state)
        state.reset_election_timer()
        self._prev_hard_state = recovered.hard_state
        self._prev_soft_state = self._soft_state()

    # ---- events ----------------------------------------------------------------------------------

    def tick(self) -> None:
        """Advances the logical clock by one tick."""
        state = self._state
        state.now += 1
        if state.is_leader:
            transfer.tick(state)
            replication.tick(state)
        else:
            election.tick(state)

    def step(self, message: Message) -> None:
        """Processes an incoming Raft message. The caller must have authenticated its sender."""
        receive(self._state, message)

    def persisted(self, ready: Ready) -> None:
        """Records that a Ready and all earlier Readys are on disk, which may commit entries or count a vote.

        If several Readys were written in one batch, pass only the last.
        """
        state = self._state
        state.log.persisted_to(ready.last_index, ready.last_term)
        if state.is_leader:
            replication.own_entries_persisted(state)
        elif ready.term == state.term:
            election.own_vote_persisted(state)

    def applied(self, index: int) -> None:
        """Records that the state machine has applied all entries through `index`.

        Raises:
            ApplyFailed: An entry holds a membership change that only a newer version understands.
        """
        reconfiguration.apply_up_to(self._state, index)

    def snapshot_persisted(self, meta: SnapshotMeta) -> None:
        """Records that the snapshot in a Ready is durable and has been loaded into the state machine.

        The entries after the snapshot can then be applied.
        """
        state = self._state
        state.log.applied_to(meta.index)
        if meta.index == state.installing:
            state.installing = 0

    def snapshot_taken(self, meta: SnapshotMeta) -> None:
        """Records a durable local snapshot, which lagging followers receive from now on."""
        if meta.index > self._state.log.snapshot.index:
            self._state.log.snapshot = meta

    def compacted(self, first_index: int) -> None:
        """Records that the log on disk now starts at `first_index`, so earlier entries can leave memory.

        A durable snapshot must cover the earlier entries.
        """
        self._state.log.compacted(first_index)

    def report_unreachable(self, raft_id: int) -> None:
        """Tells the core that messages to a member were dropped, so that a leader probes that member again."""
        replication.report_unreachable(self._state, raft_id)

    def report_exit(self, raft_id: int) -> None:
        """Tells the core that a member's process seems to have exited.

        If that member is the leader, this member campaigns early. A false report is harmless.
        """
        election.suspect_leader(self._state, raft_id)

    def report_snapshot(self, raft_id: int, *, ok: bool) -> None:
        """Tells the core whether a snapshot reached a member. Must be called once per SNAPSHOT message."""
        replication.report_snapshot(self._state, raft_id, ok=ok)

    # ---- requests --------------------------------------------------------------------------------

    def propose(self, data: Sequence[bytes]) -> Proposed | Refused:
        """Appends commands to the leader's log, and returns their position or why they were refused.

        Either all of the commands are appended, or none. Most of the cost is per call, so batch them.
        """
        return replication.propose(self._state, data)

    def propose_membership(self, change: MembershipChange) -> Proposed | Refused:
        """Appends a membership change to the log. The change is final once it is applied."""
        return reconfiguration.propose(self._state, change)

    def read_index(self, context: bytes) -> Refused | None:
        """Requests an index at which a read is linearizable. Followers forward the request to the leader.

        The result appears in `Ready.reads` or `Ready.refused_reads`. A forwarded request can be lost, so retry with the
        same context. `context` must be unique across members and restarts, or a stale response could match it.
        """
        return reads.request_index(self._state, context)

    def transfer(self, raft_id: int) -> Refused | None:
        """Starts a leadership transfer. Proposals are refused until it completes or `election_ticks` have passed."""
        return transfer.start(self._state, raft_id)

    def campaign(self) -> None:
        """Starts an election immediately, as if the election timer had expired."""
        if election.may_campaign(self._state):
            election.campaign(self._state)

    def announce_commit(self) -> None:
        """Sends the commit index to the followers that have not received it.

        Call this about 2 ms after `commit_unannounced` becomes true.
        """
        replication.announce_commit(self._state)

    # ---- output ----------------------------------------------------------------------------------

    def has_ready(self) -> bool:
        """Returns whether `ready` has any work to return."""
        self._flush()
        state, outbox, log = self._state, self._state.outbox, self._state.log
        return bool(
            outbox.messages
            or log.has_unwritten
            or outbox.after_sync
            or (log.has_committed and not state.installing)
            or outbox.reads
            or outbox.refused_reads
            or outbox.snapshot
            or self._hard_state_changed()
            or self._prev_soft_state != self._soft_state()
        )

    def ready(self) -> Ready:
        """Returns the work that has accumulated since the previous call."""
        self._flush()
        state, outbox, log = self._state, self._state.outbox, self._state.log
        previous = self._prev_hard_state
        hard_state: HardState | None = None
        if self._hard_state_changed():
            hard_state = self._prev_hard_state = HardState(state.term, state.vote, log.commit)
        entries = log.take_unwritten()
        has_new_term_or_vote = (state.term, state.vote) != (previous.term, previous.vote)
        must_sync = bool(entries) or outbox.snapshot is not None or has_new_term_or_vote
        committed: Sequence[Entry] = ()
        # Entries after a snapshot must wait until the state machine has been restored from it.
        if log.has_committed and not state.installing:
            committed = log.take_committed(state.config.max_apply_bytes)
        ready = Ready(
            hard_state=hard_state,
            snapshot=outbox.snapshot,
            entries=entries,
            must_sync=must_sync,
            messages=outbox.messages,
            messages_after_sync=outbox.after_sync,
            committed=committed,
            reads=outbox.reads,
            refused_reads=outbox.refused_reads,
            role=state.role,
            term=state.term,
            leader_id=state.leader_id,
            removed=state.removed,
            last_index=log.last_index,
            last_term=log.last_term,
        )
        self._prev_soft_state = self._soft_state()
        outbox.clear()
        return ready

    def _flush(self) -> None:
        """Generates the leader's pending messages, coalesced over all steps since the last flush."""
        state = self._state
        if not state.is_leader:
            return
        if reads.may_start_round(state):
            reads.start_round(state)
            replication.send_heartbeats(state)
            reads.confirm(state)
        if state.replication_due:
            replication.replicate(state)
            if not state.config.lazy_commit:
                replication.announce_commit(state)

    def _hard_state_changed(self) -> bool:
        previous, state = self._prev_hard_state, self._state
        return previous.commit != state.log.commit or previous.term != state.term or previous.vote != state.vote

    def _soft_state(self) -> tuple[Role, int, int, bool]:
        state = self._state
        return (state.role, state.term, state.leader_id, state.removed)

    # ---- status ----------------------------------------------------------------------------------

    @property
    def raft_id(self) -> int:
        """The ID of this member."""
        return self._state.raft_id

    @property
    def role(self) -> Role:
        """The current role."""
        return self._state.role

    @property
    def term(self) -> int:
        """The current term."""
        return self._state.term

    @property
    def leader_id(self) -> int:
        """The ID of the current leader, or 0 if unknown."""
        return self._state.leader_id

    @property
    def commit_index(self) -> int:
        """The highest index known to be committed."""
        return self._state.log.commit

    @property
    def applied_index(self) -> int:
        """The highest applied index."""
        return self._state.log.applied

    @property
    def last_index(self) -> int:
        """The index of the last log entry."""
        return self._state.log.last_index

    @property
    def commit_unannounced(self) -> bool:
        """Whether this leader still has to send the commit index to a follower (`CoreConfig.lazy_commit`)."""
        return self._state.is_leader and replication.commit_unannounced(self._state)

    @property
    def membership(self) -> Membership:
        """The membership as of `applied_index`, as stored in a snapshot at that index."""
        return self._state.applied_membership

    @property
    def removed(self) -> bool:
        """Whether this member was permanently removed."""
        return self._state.removed

    def is_caught_up(self, raft_id: int) -> bool:
        """Returns whether a member has caught up enough to be promoted. Always false on a follower."""
        return reconfiguration.is_caught_up(self._state, raft_id)

    def peers(self) -> Sequence[PeerStatus]:
        """Returns the replication status of the other members. Empty on a follower."""
        state = self._state
        return [
            PeerStatus(
                raft_id=peer.raft_id,
                match=peer.match,
                state=peer.state,
                reachable=state.is_reachable(peer),
            )
            for peer in state.peers.values()
            if peer.raft_id != state.raft_id
        ]
