"""Leader election (Raft paper, sections 5.2 and 5.4.1).

Includes pre-vote (thesis, section 9.6) and the leader lease (thesis, section 4.2.3), during which a follower that has
recently heard from the leader ignores vote requests.

A follower that suspects that the leader has exited gives up its lease and campaigns early. The other followers keep
their leases until they suspect the exit too, so a minority cannot depose a live leader. See
docs/decisions/0061-fast-failover.md.
"""

from orch_consensus.datastore import Role
from orch_raft.core.messages import NO_MEMBER, Message, MessageKind
from orch_raft.core.roles import become_candidate, become_follower, become_leader, become_pre_candidate
from orch_raft.core.state import MemberState, Suspicion

_RESPONSES = {MessageKind.PRE_VOTE: MessageKind.PRE_VOTE_RESPONSE, MessageKind.VOTE: MessageKind.VOTE_RESPONSE}
#: The delay between the campaigns of successive voters that suspect the leader has exited. It allows for their clocks
#: being out of phase by up to one tick.
_TURN_TICKS = 2


def tick(state: MemberState) -> None:
    """Advances the election timer and campaigns when it expires."""
    state.election_elapsed += 1
    if state.suspect_id and state.leader_id and state.election_elapsed >= 2 * state.config.heartbeat_ticks:
        # The suspected leader is silent again, so any message that arrived after the report was sent before its exit.
        become_follower(state, state.term, NO_MEMBER)
    _campaign_if_due(state)


def suspect_leader(state: MemberState, raft_id: int) -> None:
    """Reacts to a report that the leader's process has exited: stops following it, and campaigns early.

    The report is ignored unless `raft_id` is the current leader. This member follows the leader again if another
    message from it arrives.
    """
    if raft_id == state.leader_id and not state.is_leader:
        state.suspicion = Suspicion(raft_id, state.term, state.now + state.config.election_ticks)
        become_follower(state, state.term, NO_MEMBER)
        _campaign_if_due(state)


def _is_taking_turns(state: MemberState) -> bool:
    """Returns whether this member suspects that the leader has exited, and so campaigns on a fixed schedule.

    Such members campaign one after another in the order of their IDs, which causes fewer split votes than short random
    timeouts would.
    """
    return state.suspect_id != NO_MEMBER and state.leader_id == NO_MEMBER


def _campaign_if_due(state: MemberState) -> None:
    timeout = state.election_timeout
    if _is_taking_turns(state):
        # The voter with the lowest ID campaigns at every tick, because the other voters ignore it until they have
        # noticed the exit.
        timeout = _TURN_TICKS * sum(voter_id < state.raft_id for voter_id in state.voter_ids - {state.suspect_id})
    if state.election_elapsed >= timeout:
        state.reset_election_timer()
        if may_campaign(state):
            campaign(state)


def may_campaign(state: MemberState) -> bool:
    """Returns whether this member may start an election."""
    return not state.is_leader and state.is_electable and not state.removed and not state.installing


def campaign(state: MemberState) -> None:
    """Starts the pre-vote phase, which checks that an election can be won before the term is incremented."""
    become_pre_candidate(state)
    state.votes[state.raft_id] = True
    if not _won(state):
        _request_votes(state, MessageKind.PRE_VOTE, state.term + 1)
    else:
        start_election(state)


def start_election(state: MemberState, *, transferred: bool = False) -> None:
    """Increments the term and requests votes."""
    become_candidate(state, transferred=transferred)
    _request_votes(state, MessageKind.VOTE, state.term)


def own_vote_persisted(state: MemberState) -> None:
    """Counts a candidate's vote for itself, once that vote is on disk and a crash can no longer erase it."""
    if state.role is Role.CANDIDATE and state.raft_id not in state.votes:
        state.votes[state.raft_id] = True
        _tally_votes(state)


def _request_votes(state: MemberState, kind: MessageKind, term: int) -> None:
    # A vote request advertises the log, so it waits for the sync. Otherwise a candidate could lose the tail of its log
    # in a crash and still win on the earlier request. A pre-vote cannot elect anyone and need not wait.
    send = state.send_after_sync if kind is MessageKind.VOTE else state.send
    for voter_id in sorted(state.voter_ids):
        if voter_id != state.raft_id:
            send(
                Message(
                    kind,
                    state.raft_id,
                    voter_id,
                    term,
                    index=state.log.last_index,
                    log_term=state.log.last_term,
                    transfer=state.transferred,
                )
            )


def holds_lease(state: MemberState) -> bool:
    """Returns whether this member is the leader or has heard from one within the minimum election timeout."""
    return state.is_leader or (state.leader_id != NO_MEMBER and state.election_elapsed < state.config.election_ticks)


def handle_request(state: MemberState, message: Message) -> None:
    """Responds to a vote or pre-vote request for the current term, or a pre-vote request for a later one.

    The candidate need not be in the local membership, which may be out of date (thesis, section 4.1).
    """
    is_pre_vote = message.kind is MessageKind.PRE_VOTE
    can_vote = (
        state.vote == message.sender
        or (state.vote == NO_MEMBER and state.leader_id == NO_MEMBER)
        or (is_pre_vote and message.term > state.term)
    )
    granted = can_vote and state.log.is_up_to_date(message.index, message.log_term)
    response = Message(
        _RESPONSES[message.kind],
        state.raft_id,
        message.sender,
        message.term if granted else state.term,
        reject=not granted,
    )
    if is_pre_vote:
        state.send(response)
        if _is_taking_turns(state):
            _adjust_turn(state, granted=granted)
        return
    if granted:
        state.vote = message.sender
        state.election_elapsed = 0
    state.send_after_sync(response)


def _adjust_turn(state: MemberState, *, granted: bool) -> None:
    """Reschedules this member's early campaign after it has answered another member's pre-vote request.

    If it granted the pre-vote, the other member can win, so this member abandons its own campaign and restarts its
    wait. If it refused because the other member's log is behind, it campaigns one place earlier in the order.
    """
    if granted:
        become_follower(state, state.term, NO_MEMBER)
    else:
        state.election_elapsed += _TURN_TICKS
        _campaign_if_due(state)


def handle_response(state: MemberState, message: Message) -> None:
    """Counts a response to a vote or pre-vote request, if it belongs to this member's current campaign."""
    if message.kind is MessageKind.PRE_VOTE_RESPONSE:
        if state.role is not Role.PRE_CANDIDATE or (not message.reject and message.term != state.term + 1):
            return
    elif state.role is not Role.CANDIDATE:
        return
    state.votes.setdefault(message.sender, not message.reject)
    _tally_votes(state)


def _won(state: MemberState) -> bool:
    granted = sum(1 for voter_id in state.voter_ids if state.votes.get(voter_id) is True)
    return granted >= state.quorum


def _lost(state: MemberState) -> bool:
    refused = sum(1 for voter_id in state.voter_ids if state.votes.get(voter_id) is False)
    return refused > len(state.voter_ids) - state.quorum


def _tally_votes(state: MemberState) -> None:
    """Counts the votes, and changes this member's role if its campaign is won or lost.

    A pre-candidate that wins starts the real election, a candidate that wins becomes the leader, and a loser becomes a
    follower. Only the votes of voters count.
    """
    if _won(state):
        if state.role is Role.PRE_CANDIDATE:
            start_election(state)
        else:
            become_leader(state)
    elif _lost(state):
        become_follower(state, state.term, NO_MEMBER)
