"""Role transitions (Raft paper, figure 4)."""

from orch_consensus.datastore import Role
from orch_consensus.entries import Entry, EntryKind
from orch_raft.core.messages import NO_MEMBER
from orch_raft.core.progress import Progress
from orch_raft.core.state import MemberState, ReadQueue


def become_follower(state: MemberState, term: int, leader_id: int) -> None:
    """Becomes a follower. The vote is only cleared if the term changes."""
    if term != state.term:
        state.term = term
        state.vote = NO_MEMBER
    _reset(state)
    state.role = Role.FOLLOWER
    state.leader_id = leader_id


def become_pre_candidate(state: MemberState) -> None:
    """Becomes a pre-candidate without changing the term or the vote (thesis, section 9.6)."""
    _reset(state)
    state.role = Role.PRE_CANDIDATE
    state.leader_id = NO_MEMBER


def become_candidate(state: MemberState, *, transferred: bool) -> None:
    """Becomes a candidate in the next term, and votes for itself.

    That vote only counts once it has been persisted (`election.own_vote_persisted`).
    """
    _reset(state)
    state.role = Role.CANDIDATE
    state.term += 1
    state.vote = state.raft_id
    state.leader_id = NO_MEMBER
    state.transferred = transferred


def become_leader(state: MemberState) -> None:
    """Becomes the leader, and appends a no-op entry.

    Committing the no-op also commits the entries from earlier terms (Raft paper, section 5.4.2).
    """
    _reset(state)
    state.role = Role.LEADER
    state.leader_id = state.raft_id
    log = state.log
    members = (*state.membership.members, *state.applied_membership.members)
    state.peers = {member.raft_id: Progress(member.raft_id, log.last_index + 1, state.now) for member in members}
    state.peers[state.raft_id].match = log.persisted
    log.append([Entry(log.last_index + 1, state.term, EntryKind.NO_OP, b"")])
    state.replication_due = True


def _reset(state: MemberState) -> None:
    """Resets the role-specific state and the election timer before a role change, and refuses pending reads."""
    for request in (*state.reads.confirming, *state.reads.waiting):
        state.refuse_read(request)
    state.reads = ReadQueue()
    state.votes = {}
    state.transferred = False
    state.peers = {}
    state.transfer_target = NO_MEMBER
    state.heartbeat_elapsed = 0
    state.replication_due = False
    state.reset_election_timer()
