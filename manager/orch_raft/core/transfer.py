"""Leadership transfer (thesis, section 3.10)."""

from orch_raft.core import election
from orch_raft.core.messages import NOBODY, Message, MessageKind
from orch_raft.core.ready import RefusalReason, Refused
from orch_raft.core.state import MemberState


def begin(state: MemberState, raft_id: int) -> Refused | None:
    """Starts a transfer: stops accepting proposals, catches the target up and sends it TIMEOUT_NOW."""
    if not state.leads:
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
    hand_over_when_caught_up(state)
    return None


def tick(state: MemberState) -> None:
    """Aborts the transfer after an election timeout so that proposals are accepted again."""
    if state.transfer_target != NOBODY:
        state.transfer_elapsed += 1
        if state.transfer_elapsed >= state.config.election_ticks:
            state.transfer_target = NOBODY


def hand_over_when_caught_up(state: MemberState) -> None:
    """Sends TIMEOUT_NOW if the transfer target has the whole log."""
    target = state.peers.get(state.transfer_target)
    if target is not None and target.match == state.log.last_index:
        tell_to_campaign(state, target.raft_id)


def tell_to_campaign(state: MemberState, raft_id: int) -> None:
    """Tells a member to start an election immediately."""
    state.send(Message(MessageKind.TIMEOUT_NOW, state.raft_id, raft_id, state.term))


def handle_timeout_now(state: MemberState) -> None:
    """Starts an election without a pre-vote, which the leader lease would block."""
    if election.may_campaign(state):
        election.stand_for_election(state, transferred=True)
