"""Leadership transfer (thesis, section 3.10)."""

from orch_raft.core import election
from orch_raft.core.messages import NO_MEMBER, Message, MessageKind
from orch_raft.core.ready import RefusalReason, Refused
from orch_raft.core.state import MemberState


def start(state: MemberState, raft_id: int) -> Refused | None:
    """Starts transferring the leadership to another voter, or returns why that is refused.

    The leader stops accepting proposals, brings the target's log up to date, and then sends it TIMEOUT_NOW to make it
    start an election.
    """
    if not state.is_leader:
        return Refused(RefusalReason.NOT_LEADER)
    if raft_id == state.raft_id:
        return Refused(RefusalReason.CANNOT_TAKE_OVER, "it is already the leader")
    if raft_id not in state.voter_ids:
        return Refused(RefusalReason.CANNOT_TAKE_OVER, "it is not a voter")
    if not state.is_reachable(state.peers[raft_id]):
        return Refused(RefusalReason.CANNOT_TAKE_OVER, "it is unreachable")
    if state.transfer_target != raft_id:
        state.transfer_target = raft_id
        state.transfer_elapsed = 0
    state.replication_due = True
    maybe_send_timeout_now(state)
    return None


def tick(state: MemberState) -> None:
    """Advances the timer of a leadership transfer, and aborts the transfer after an election timeout.

    The leader then accepts proposals again.
    """
    if state.transfer_target != NO_MEMBER:
        state.transfer_elapsed += 1
        if state.transfer_elapsed >= state.config.election_ticks:
            state.transfer_target = NO_MEMBER


def maybe_send_timeout_now(state: MemberState) -> None:
    """Tells the target of a leadership transfer to start its election, if it has the whole log by now."""
    target = state.peers.get(state.transfer_target)
    if target is not None and target.match == state.log.last_index:
        send_timeout_now(state, target.raft_id)


def send_timeout_now(state: MemberState, raft_id: int) -> None:
    """Tells a member to start an election immediately."""
    state.send(Message(MessageKind.TIMEOUT_NOW, state.raft_id, raft_id, state.term))


def handle_timeout_now(state: MemberState) -> None:
    """Starts an election at once, because the leader is transferring its leadership to this member.

    The pre-vote is skipped, because the other members' leader lease would block it.
    """
    if election.may_campaign(state):
        election.start_election(state, transferred=True)
