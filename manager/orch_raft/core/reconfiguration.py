"""Single-server membership changes (thesis, sections 4.1 and 4.2).

A change takes effect as soon as it is in a member's log, and is rolled back if the entry is replaced. Successive
configurations differ by at most one voter, so their majorities overlap. For this to hold, a leader only starts a change
after committing both the previous change and an entry of its own term.
"""

from orch_consensus.datastore import MembershipAction, MembershipChange, Role
from orch_consensus.entries import Entry, EntryKind
from orch_consensus.errors import ApplyFailed
from orch_consensus.membership import Membership
from orch_consensus.quorum import majority
from orch_raft.core import reads, replication, transfer
from orch_raft.core.messages import NO_MEMBER, Message, MessageKind
from orch_raft.core.progress import Progress, ProgressState
from orch_raft.core.ready import Proposed, RefusalReason, Refused
from orch_raft.core.roles import become_follower
from orch_raft.core.state import MemberState
from orch_raft.membership_encoding import decode_change, encode_change


def propose(state: MemberState, change: MembershipChange) -> Proposed | Refused:
    """Appends a membership change to the log, or returns why it was refused."""
    if (refused := _refusal(state, change)) is not None:
        return refused
    index = state.log.last_index + 1
    state.log.append([Entry(index, state.term, EntryKind.MEMBERSHIP, encode_change(change))])
    refresh(state)
    state.replication_due = True
    return Proposed(state.term, index, index)


def _refusal(state: MemberState, change: MembershipChange) -> Refused | None:
    if not state.is_leader:
        return Refused(RefusalReason.NOT_LEADER)
    if state.transfer_target != NO_MEMBER:
        return Refused(RefusalReason.TRANSFERRING)
    if not state.has_committed_in_term:
        return Refused(RefusalReason.TERM_NOT_COMMITTED)
    if state.log.membership_indexes:
        return Refused(RefusalReason.CHANGE_IN_FLIGHT)
    return _validity_refusal(state, change) or _quorum_refusal(state, state.membership.after(change))


def _validity_refusal(state: MemberState, change: MembershipChange) -> Refused | None:
    if (reason := state.membership.refusal_reason(change)) is not None:
        return Refused(RefusalReason.CHANGE_INVALID, reason)
    if change.action is MembershipAction.PROMOTE and not is_caught_up(state, change.member.raft_id):
        return Refused(RefusalReason.LEARNER_BEHIND)
    return None


def is_caught_up(state: MemberState, raft_id: int) -> bool:
    """Returns whether a learner has enough of the log to be promoted without stalling commits.

    See the thesis, section 4.2.1.
    """
    peer = state.peers.get(raft_id)
    return (
        peer is not None
        and peer.state is ProgressState.REPLICATE
        and state.is_reachable(peer)
        and state.log.last_index - peer.match <= state.config.promotion_lag_entries
    )


def _quorum_refusal(state: MemberState, membership: Membership) -> Refused | None:
    """Returns a refusal if a change of voters would leave no reachable majority, and None otherwise."""
    voters = [member.raft_id for member in membership.voters]
    if {*voters} == state.voter_ids:
        return None
    reachable = sum(1 for raft_id in voters if state.is_reachable(state.peers[raft_id]))
    if reachable >= majority(len(voters)):
        return None
    return Refused(
        RefusalReason.QUORUM_AT_RISK,
        f"{reachable} of {len(voters)} would be reachable, but {majority(len(voters))} are needed",
    )


def refresh(state: MemberState) -> None:
    """Recomputes the effective membership from the applied membership and the later changes in the log.

    Raises:
        ApplyFailed: A change was written by a newer version and cannot be decoded.
    """
    membership = state.applied_membership
    for index in state.log.membership_indexes:
        membership = membership.after(_change_at(state, index))
    state.known_changes = list(state.log.membership_indexes)
    state.membership = membership
    state.voter_ids = frozenset(member.raft_id for member in membership.voters)
    state.removed = state.removed or state.raft_id in state.applied_membership.removed_ids
    if state.is_leader:
        _update_leader_peers(state)
    elif state.role is not Role.FOLLOWER and not state.is_electable:
        become_follower(state, state.term, NO_MEMBER)


def _change_at(state: MemberState, index: int) -> MembershipChange:
    try:
        return decode_change(state.log.entry(index).data)
    except ValueError as error:
        raise ApplyFailed(index, error) from error


def apply_up_to(state: MemberState, index: int) -> None:
    """Marks entries through `index` as applied, which makes their membership changes final."""
    membership = state.applied_membership
    for change_index in [position for position in state.log.membership_indexes if position <= index]:
        membership = membership.after(_change_at(state, change_index))
    state.log.applied_to(index)
    state.applied_membership = membership
    if state.known_changes != state.log.membership_indexes:
        refresh(state)


def restore(state: MemberState, membership: Membership) -> None:
    """Replaces this member's membership with the membership in a snapshot that it has received."""
    state.applied_membership = membership
    refresh(state)


def _update_leader_peers(state: MemberState) -> None:
    members = (*state.membership.members, *state.applied_membership.members)
    # Keep replicating to a member whose removal is not committed yet, because it stays a member if another leader
    # replaces that entry.
    present = {member.raft_id for member in members} | {state.raft_id}
    for raft_id in [peer_id for peer_id in state.peers if peer_id not in present]:
        del state.peers[raft_id]
        notify_removed(state, raft_id)
    for raft_id in sorted(present - state.peers.keys()):
        state.peers[raft_id] = Progress(raft_id, state.log.last_index + 1, state.now)
    if not state.is_electable:
        _step_down(state)
        return
    if state.transfer_target not in state.voter_ids:
        state.transfer_target = NO_MEMBER
    # The quorum may have shrunk, so pending entries and reads may now have a majority.
    replication.advance_commit(state)
    reads.confirm(state)
    state.replication_due = True


def _step_down(state: MemberState) -> None:
    """Makes a removed or demoted leader step down, and tells the most up-to-date voter to take over.

    This happens once the removal or demotion is committed. Until then, the member remains the leader but does not count
    towards the quorum (thesis, section 4.2.2).
    """
    voters = [state.peers[voter_id] for voter_id in state.voter_ids]
    best = max(voters, key=lambda peer: (peer.match, peer.raft_id))
    transfer.send_timeout_now(state, best.raft_id)
    replication.announce_commit(state)
    become_follower(state, state.term, NO_MEMBER)


def notify_removed(state: MemberState, raft_id: int) -> None:
    """Notifies a removed member so that it can shut down."""
    state.send(Message(MessageKind.REMOVED, state.raft_id, raft_id, state.term))


def handle_removed(state: MemberState) -> None:
    """Marks this member as removed. This is permanent because IDs are never reused."""
    state.removed = True
    if state.role is not Role.FOLLOWER:
        become_follower(state, state.term, NO_MEMBER)
