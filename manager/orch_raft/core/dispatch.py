"""Checks the term of incoming messages and dispatches them (Raft paper, section 5.1)."""

from collections.abc import Callable

from orch_consensus.datastore import Role
from orch_consensus.errors import SafetyViolation
from orch_raft.core import election, follower, reads, reconfiguration, replication, transfer
from orch_raft.core.messages import NO_MEMBER, Message, MessageKind
from orch_raft.core.roles import become_follower
from orch_raft.core.state import MemberState

_FROM_LEADER = frozenset({MessageKind.APPEND, MessageKind.HEARTBEAT, MessageKind.SNAPSHOT})
_VOTE_REQUESTS = frozenset({MessageKind.PRE_VOTE, MessageKind.VOTE})

_COMMON_HANDLERS: dict[MessageKind, Callable[[MemberState, Message], None]] = {
    MessageKind.PRE_VOTE: election.handle_request,
    MessageKind.VOTE: election.handle_request,
    MessageKind.PRE_VOTE_RESPONSE: election.handle_response,
    MessageKind.VOTE_RESPONSE: election.handle_response,
    MessageKind.READ_INDEX: reads.handle_request,
    MessageKind.READ_INDEX_RESPONSE: reads.handle_response,
}
_FOLLOWER_HANDLERS: dict[MessageKind, Callable[[MemberState, Message], None]] = {
    MessageKind.APPEND: follower.handle_append,
    MessageKind.HEARTBEAT: follower.handle_heartbeat,
    MessageKind.SNAPSHOT: follower.handle_snapshot,
}
_LEADER_HANDLERS: dict[MessageKind, Callable[[MemberState, Message], None]] = {
    MessageKind.APPEND_RESPONSE: replication.handle_append_response,
    MessageKind.HEARTBEAT_RESPONSE: replication.handle_heartbeat_response,
}


def receive(state: MemberState, message: Message) -> None:
    """Processes a message.

    Raises:
        SafetyViolation: The message conflicts with a committed entry or reveals two leaders in one term.
    """
    if message.to != state.raft_id or message.sender == state.raft_id:
        return
    kind = message.kind
    if kind is MessageKind.REMOVED:
        reconfiguration.handle_removed(state)
    elif message.sender in state.applied_membership.removed_ids and not _is_transfer_from_leader(state, message):
        reconfiguration.notify_removed(state, message.sender)
    elif message.term == state.term or _handle_term(state, message):
        _dispatch(state, message)


def _is_transfer_from_leader(state: MemberState, message: Message) -> bool:
    """Returns whether a message is the current leader's request that this member take over the leadership.

    Such a request is valid even if the leader has just been removed from the cluster.
    """
    return message.kind is MessageKind.TIMEOUT_NOW and message.sender == state.leader_id


def _handle_term(state: MemberState, message: Message) -> bool:
    """Handles a message from a different term, and returns whether it should still be dispatched.

    A message from an older term is dropped. A newer term usually makes this member a follower in that term.
    """
    if message.term < state.term:
        _reply_to_stale(state, message)
        return False
    kind = message.kind
    # A member that was cut off or removed must not depose a working leader (thesis, section 4.2.3).
    if kind in _VOTE_REQUESTS and election.holds_lease(state) and not message.transfer:
        return False
    # Pre-votes carry the term of a proposed election that nobody has started yet, so that term is not adopted.
    is_pre_vote = kind is MessageKind.PRE_VOTE or (kind is MessageKind.PRE_VOTE_RESPONSE and not message.reject)
    if not is_pre_vote:
        become_follower(state, message.term, message.sender if kind in _FROM_LEADER else NO_MEMBER)
    return True


def _reply_to_stale(state: MemberState, message: Message) -> None:
    """Sends the current term to a stale leader or pre-candidate. Other stale messages are ignored."""
    if message.kind in _FROM_LEADER:
        state.send(Message(MessageKind.HEARTBEAT_RESPONSE, state.raft_id, message.sender, state.term))
    elif message.kind is MessageKind.PRE_VOTE:
        state.send(Message(MessageKind.PRE_VOTE_RESPONSE, state.raft_id, message.sender, state.term, reject=True))


def _dispatch(state: MemberState, message: Message) -> None:
    kind = message.kind
    if (handle := _FOLLOWER_HANDLERS.get(kind)) is not None:
        _follow_leader(state, message.sender)
        handle(state, message)
    elif (handle := _LEADER_HANDLERS.get(kind)) is not None:
        if state.is_leader:
            handle(state, message)
    elif kind is MessageKind.TIMEOUT_NOW:
        if message.sender == state.leader_id:
            transfer.handle_timeout_now(state)
    else:
        _COMMON_HANDLERS[kind](state, message)


def _follow_leader(state: MemberState, leader_id: int) -> None:
    """Makes this member a follower of the current term's leader, and resets its election timer.

    Raises:
        SafetyViolation: The term already has another leader (Raft paper, figure 3, Election Safety).
    """
    if state.is_leader or (state.leader_id not in {NO_MEMBER, leader_id}):
        raise SafetyViolation(f"{state.leader_id:x} and {leader_id:x} are both leaders in term {state.term}")
    if state.role is not Role.FOLLOWER or state.leader_id == NO_MEMBER:
        become_follower(state, state.term, leader_id)
    state.election_elapsed = 0
