"""The follower's side of replication (Raft paper, figure 2, AppendEntries and InstallSnapshot)."""

from orch_raft.core import reconfiguration
from orch_raft.core.messages import Message, MessageKind
from orch_raft.core.state import MemberState


def handle_append(state: MemberState, message: Message) -> None:
    """Handles an APPEND: stores the leader's entries if the entry before them matches the local log.

    Otherwise it rejects the entries, with a hint at the last index where the two logs may match.
    """
    log = state.log
    if message.index < log.commit:
        # Committed entries match the log of every leader.
        _accept(state, message.sender, log.commit)
        return
    if not log.matches(message.index, message.log_term):
        hint_index, hint_term = log.find_conflict_by_term(min(message.index, log.last_index), message.log_term)
        state.send(
            Message(
                MessageKind.APPEND_RESPONSE,
                state.raft_id,
                message.sender,
                state.term,
                index=message.index,
                reject=True,
                hint_index=hint_index,
                hint_term=hint_term,
            )
        )
        return
    log.merge(message.entries)
    if log.membership_indexes != state.known_changes:
        reconfiguration.refresh(state)
    matched = message.index + len(message.entries)
    # Entries beyond this message have not been checked against the leader's log.
    log.commit_to(min(message.commit, matched))
    _accept(state, message.sender, matched)


def _accept(state: MemberState, leader_id: int, index: int) -> None:
    """Queues an acknowledgement to the leader of all entries through `index`, to be sent after the sync.

    Acknowledgements are cumulative, so this one replaces an earlier acknowledgement that is last in the queue.
    """
    after_sync = state.outbox.after_sync
    if after_sync:
        last = after_sync[-1]
        if (
            last.kind is MessageKind.APPEND_RESPONSE
            and last.to == leader_id
            and last.term == state.term
            and last.index <= index
        ):
            after_sync.pop()
    state.send_after_sync(Message(MessageKind.APPEND_RESPONSE, state.raft_id, leader_id, state.term, index=index))


def handle_heartbeat(state: MemberState, message: Message) -> None:
    """Handles a heartbeat: advances the commit index and responds to the leader.

    The leader has capped the commit index at this follower's match index, so it is safe to adopt.
    """
    state.log.commit_to(message.commit)
    state.send(
        Message(MessageKind.HEARTBEAT_RESPONSE, state.raft_id, message.sender, state.term, context=message.context)
    )


def handle_snapshot(state: MemberState, message: Message) -> None:
    """Handles a snapshot from the leader: replaces the log with it if necessary, and acknowledges it.

    The snapshot is only installed if it is ahead of the commit index and the log does not contain its last entry.
    """
    meta = message.snapshot
    if meta is None:
        return
    log = state.log
    if meta.index <= log.commit:
        _accept(state, message.sender, log.commit)
        return
    if log.matches(meta.index, meta.term):
        # The log covers the snapshot and may hold later, acknowledged entries (Raft paper, figure 13, rule 6).
        log.commit_to(meta.index)
        _accept(state, message.sender, meta.index)
        return
    log.restore(meta)
    reconfiguration.restore(state, meta.membership)
    state.installing = meta.index
    state.outbox.snapshot = meta
    _accept(state, message.sender, meta.index)
