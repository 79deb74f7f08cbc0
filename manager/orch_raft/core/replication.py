"""The leader's side of replication (Raft paper, section 5.3; thesis, section 10.2.1 for pipelining)."""

from collections.abc import Sequence

from orch_consensus.entries import Entry, EntryKind
from orch_raft.core import reads, transfer
from orch_raft.core.messages import NO_MEMBER, Message, MessageKind
from orch_raft.core.progress import Progress, ProgressState, reached_by_quorum
from orch_raft.core.ready import Proposed, RefusalReason, Refused
from orch_raft.core.roles import become_follower
from orch_raft.core.state import MemberState


def tick(state: MemberState) -> None:
    """Runs one tick on the leader: sends heartbeats when they are due, and steps down without a quorum."""
    if not has_active_quorum(state):
        become_follower(state, state.term, NO_MEMBER)
        return
    state.heartbeat_elapsed += 1
    if state.heartbeat_elapsed >= state.config.heartbeat_ticks:
        state.heartbeat_elapsed = 0
        send_heartbeats(state)


def has_active_quorum(state: MemberState) -> bool:
    """Returns whether a majority of voters responded within the last election timeout (thesis, section 6.2)."""
    reachable = sum(1 for voter_id in state.voter_ids if state.is_reachable(state.peers[voter_id]))
    return reachable >= state.quorum


def propose(state: MemberState, data: Sequence[bytes]) -> Proposed | Refused:
    """Appends commands to the leader's log, and returns their position or why they were all refused."""
    if not state.is_leader:
        return Refused(RefusalReason.NOT_LEADER)
    if state.transfer_target != NO_MEMBER:
        return Refused(RefusalReason.TRANSFERRING)
    log, term = state.log, state.term
    uncommitted_bytes = log.uncommitted_bytes
    # If nothing is uncommitted, accept any batch. Otherwise a batch that exceeds the limit could never be accepted.
    if uncommitted_bytes and uncommitted_bytes + sum(map(len, data)) > state.config.max_uncommitted_bytes:
        return Refused(RefusalReason.TOO_MUCH_UNCOMMITTED)
    first_index = log.last_index + 1
    command = EntryKind.COMMAND
    log.append([Entry(index, term, command, payload) for index, payload in enumerate(data, first_index)])
    state.replication_due = True
    return Proposed(term, first_index, log.last_index)


# ---- sending -------------------------------------------------------------------------------------


def send_heartbeats(state: MemberState) -> None:
    """Sends every peer a heartbeat with the commit index and the current read round."""
    context = reads.round_context(state)
    for peer in state.peers.values():
        if peer.raft_id != state.raft_id:
            _send_heartbeat(state, peer, context)


def announce_commit(state: MemberState) -> None:
    """Sends the commit index to the followers that have the entries but have not received the index."""
    for peer in state.peers.values():
        if peer.raft_id != state.raft_id and peer.commit_sent < min(peer.match, state.log.commit):
            _send_heartbeat(state, peer, b"")


def commit_unannounced(state: MemberState) -> bool:
    """Returns whether `announce_commit` would send anything."""
    commit = state.log.commit
    return any(
        peer.commit_sent < commit and peer.commit_sent < peer.match and peer.raft_id != state.raft_id
        for peer in state.peers.values()
    )


def _send_heartbeat(state: MemberState, peer: Progress, context: bytes) -> None:
    # Entries after the match index may come from another leader and must not be committed.
    commit = min(peer.match, state.log.commit)
    peer.commit_sent = max(peer.commit_sent, commit)
    state.send(Message(MessageKind.HEARTBEAT, state.raft_id, peer.raft_id, state.term, commit=commit, context=context))


def replicate(state: MemberState) -> None:
    """Sends each peer its missing entries, as far as flow control allows."""
    state.replication_due = False
    for peer in state.peers.values():
        if peer.raft_id != state.raft_id:
            while _may_send(state, peer) and _send_entries(state, peer):
                pass


def _may_send(state: MemberState, peer: Progress) -> bool:
    if peer.state is ProgressState.PROBE:
        return not peer.probe_sent
    return peer.state is ProgressState.REPLICATE and not _window_full(state, peer)


def _window_full(state: MemberState, peer: Progress) -> bool:
    if len(peer.inflight) >= state.config.max_inflight_appends:
        return True
    inflight_bytes = state.log.end_bytes(peer.next_index - 1) - state.log.end_bytes(peer.match)
    return bool(peer.inflight) and inflight_bytes >= state.config.max_inflight_bytes


def _send_entries(state: MemberState, peer: Progress) -> bool:
    """Sends a peer its next entries in one APPEND, or a snapshot if those entries have been compacted.

    Returns whether any entries or a snapshot were sent.
    """
    log = state.log
    if peer.next_index > log.last_index and peer.state is not ProgressState.PROBE:
        return False
    previous = peer.next_index - 1
    previous_term = log.term(previous)
    if previous_term is None:
        return _send_snapshot(state, peer)
    entries = log.slice(peer.next_index, state.config.max_append_bytes) if previous < log.last_index else ()
    if previous < log.last_index and not entries:
        return _send_snapshot(state, peer)
    _send_append(
        state,
        peer,
        Message(
            MessageKind.APPEND,
            state.raft_id,
            peer.raft_id,
            state.term,
            index=previous,
            log_term=previous_term,
            commit=log.commit,
            entries=entries,
        ),
    )
    return bool(entries)


def _send_append(state: MemberState, peer: Progress, message: Message) -> None:
    last_index = message.index + len(message.entries)
    peer.sent(last_index)
    peer.commit_sent = max(peer.commit_sent, min(message.commit, last_index))
    state.send(message)


def _send_snapshot(state: MemberState, peer: Progress) -> bool:
    if not state.is_reachable(peer):
        peer.probe_sent = peer.state is ProgressState.PROBE
        return False
    meta = state.log.snapshot
    peer.become_snapshot(meta.index)
    state.send(Message(MessageKind.SNAPSHOT, state.raft_id, peer.raft_id, state.term, snapshot=meta))
    return True


# ---- responses -----------------------------------------------------------------------------------


def handle_append_response(state: MemberState, message: Message) -> None:
    """Updates a follower's progress from its response to an APPEND."""
    peer = state.peers.get(message.sender)
    if peer is None:
        return
    peer.contact_tick = state.now
    if message.reject:
        _handle_rejection(state, peer, message)
    elif message.index <= state.log.last_index:
        _handle_acceptance(state, peer, message.index)


def _handle_rejection(state: MemberState, peer: Progress, message: Message) -> None:
    hint_index = message.hint_index
    if message.hint_term:
        hint_index, _ = state.log.find_conflict_by_term(min(hint_index, state.log.last_index), message.hint_term)
    if peer.refused(message.index, hint_index):
        state.replication_due = True


def _handle_acceptance(state: MemberState, peer: Progress, index: int) -> None:
    advanced = peer.accepted(index)
    probe_succeeded = peer.state is ProgressState.PROBE and index >= peer.match
    snapshot_arrived = peer.state is ProgressState.SNAPSHOT and peer.match >= peer.pending_snapshot
    if probe_succeeded or snapshot_arrived:
        peer.become_replicate()
    state.replication_due = True
    if advanced:
        advance_commit(state)
        transfer.maybe_send_timeout_now(state)


def handle_heartbeat_response(state: MemberState, message: Message) -> None:
    """Handles a follower's response to a heartbeat on the leader.

    It marks the follower as reachable, counts it towards the current read round, and checks for lost APPENDs if the
    follower is behind.
    """
    peer = state.peers.get(message.sender)
    if peer is None:
        return
    peer.contact_tick = state.now
    peer.probe_sent = False
    if message.context:
        peer.read_round = max(peer.read_round, int.from_bytes(message.context, "big"))
        reads.confirm(state)
    if peer.state is ProgressState.REPLICATE and peer.match < state.log.last_index:
        _probe_for_loss(state, peer)
    state.replication_due = True


def _probe_for_loss(state: MemberState, peer: Progress) -> None:
    """Checks whether an APPEND to a follower was lost, by sending an empty APPEND that it would then reject."""
    previous_term = state.log.term(peer.next_index - 1)
    if previous_term is None:
        peer.become_probe()
        return
    state.send(
        Message(
            MessageKind.APPEND,
            state.raft_id,
            peer.raft_id,
            state.term,
            index=peer.next_index - 1,
            log_term=previous_term,
            commit=state.log.commit,
        )
    )


def own_entries_persisted(state: MemberState) -> None:
    """Advances the leader's own match index after its entries have been persisted."""
    peer = state.peers.get(state.raft_id)
    if peer is not None and state.log.persisted > peer.match:
        peer.match = state.log.persisted
        advance_commit(state)


def advance_commit(state: MemberState) -> None:
    """Advances the leader's commit index to the highest entry that a majority of voters has persisted.

    That entry must be from the current term (Raft paper, section 5.4.2 and figure 8).
    """
    index = reached_by_quorum(state.peers[voter_id].match for voter_id in state.voter_ids)
    if index > state.log.commit and state.log.term(index) == state.term:
        state.log.commit_to(index)
        state.replication_due = True


def report_unreachable(state: MemberState, raft_id: int) -> None:
    """Switches an unreachable follower from pipelining to probing, because entries may have been lost."""
    peer = state.peers.get(raft_id)
    if peer is not None and peer.state is ProgressState.REPLICATE:
        peer.become_probe()


def report_snapshot(state: MemberState, raft_id: int, *, ok: bool) -> None:
    """Resumes probing a follower after a snapshot transfer to it has succeeded or failed.

    To avoid flooding the follower, the leader waits for a response from it before sending anything more.
    """
    peer = state.peers.get(raft_id)
    if peer is not None and peer.state is ProgressState.SNAPSHOT:
        peer.become_probe(peer.pending_snapshot + 1 if ok else None)
        peer.probe_sent = True
