"""Election rules: Raft paper, sections 5.1, 5.2 and 5.4.1; thesis, sections 3.10, 4.2.3, 6.2 and 9.6."""

import pytest

from orch_consensus.datastore import Role
from orch_raft.core.messages import MessageKind
from orch_raft.core.ready import Recovered
from orch_raft.log.records import HardState
from support.raft.core.harness import (
    Disk,
    Network,
    NodeHarness,
    acknowledge,
    bootstrap_snapshot,
    command,
    elect,
    members,
    single_node,
)


def test_member_starts_as_follower() -> None:
    """A member starts as a follower, regardless of its previous role (section 5.2)."""
    network = Network([1, 2, 3])
    network.elect(1)
    network.restart(1)
    assert network[1].node.role is Role.FOLLOWER
    assert network[1].node.leader_id == 0


def test_voter_campaigns_after_election_timeout() -> None:
    """A voter requests pre-votes after one to two election timeouts without a leader (section 5.2)."""
    harness = single_node([1, 2, 3])
    for _ in range(9):
        harness.node.tick()
    assert harness.process() == []
    for _ in range(11):
        harness.node.tick()
    requests = harness.process()
    assert {message.kind for message in requests} == {MessageKind.PRE_VOTE}
    assert {message.to for message in requests} == {2, 3}


def test_election_timeout_is_randomised() -> None:
    """Election timeouts vary so that split votes are rare (section 5.2)."""
    lengths = set()
    for seed in range(20):
        harness = NodeHarness(Disk(snapshot=bootstrap_snapshot([1, 2, 3])), 1, seed=seed)
        ticks = 0
        while harness.node.role is Role.FOLLOWER:
            harness.node.tick()
            ticks += 1
        lengths.add(ticks)
    assert len(lengths) > 3
    assert lengths <= set(range(10, 20))


@pytest.mark.parametrize("kind", [MessageKind.HEARTBEAT, MessageKind.APPEND])
def test_leader_message_resets_election_timer(kind: MessageKind) -> None:
    """A message from the leader restarts the election timer (section 5.2)."""
    harness = single_node([1, 2, 3])
    for _ in range(10):
        for _ in range(9):
            harness.node.tick()
        harness.step(kind, 2, 2, **({"index": 1, "log_term": 1} if kind is MessageKind.APPEND else {}))
    assert harness.node.role is Role.FOLLOWER


@pytest.mark.parametrize(("voters", "needed"), [(1, 1), (2, 2), (3, 2), (4, 3), (5, 3), (6, 4), (7, 4)])
def test_election_needs_majority(voters: int, needed: int) -> None:
    """A candidate needs strictly more than half of the votes (section 5.2)."""
    harness = single_node(range(1, voters + 1))
    harness.node.campaign()
    harness.process()
    for voter in range(2, needed + 1):
        assert harness.node.role is Role.PRE_CANDIDATE
        harness.step(MessageKind.PRE_VOTE_RESPONSE, voter, 2)
    for voter in range(2, needed + 1):
        assert harness.node.role is Role.CANDIDATE
        harness.step(MessageKind.VOTE_RESPONSE, voter, 2)
    assert harness.node.role is Role.LEADER


def test_a_vote_counts_once() -> None:
    """A duplicated vote counts once."""
    harness = single_node([1, 2, 3, 4, 5])
    harness.node.campaign()
    harness.process()
    for voter in (2, 3):
        harness.step(MessageKind.PRE_VOTE_RESPONSE, voter, 2)
    for _ in range(3):
        harness.step(MessageKind.VOTE_RESPONSE, 2, 2)
    assert harness.node.role is Role.CANDIDATE


@pytest.mark.parametrize("stranger", [4, 9])
def test_only_voters_votes_count(stranger: int) -> None:
    """Votes from learners and unknown members are ignored (thesis, section 4.2.1)."""
    harness = single_node([1, 2, 3], learners=[4])
    harness.node.campaign()
    harness.process()
    harness.step(MessageKind.PRE_VOTE_RESPONSE, stranger, 2)
    assert harness.node.role is Role.PRE_CANDIDATE
    harness.step(MessageKind.PRE_VOTE_RESPONSE, 2, 2)
    harness.step(MessageKind.VOTE_RESPONSE, stranger, 2)
    assert harness.node.role is Role.CANDIDATE
    harness.step(MessageKind.VOTE_RESPONSE, 2, 2)
    assert harness.node.role is Role.LEADER


def test_own_vote_counts_after_sync() -> None:
    """A sole voter persists its vote before leading, so it cannot lead the same term twice."""
    harness = single_node([1])
    harness.hold_sync = True
    harness.node.campaign()
    harness.process()
    assert harness.node.role is Role.CANDIDATE
    harness.sync()
    assert harness.node.role is Role.LEADER


def test_vote_request_waits_for_sync() -> None:
    """A vote request is only sent once the term and the log are durable."""
    harness = single_node([1, 2, 3])
    harness.hold_sync = True
    harness.node.campaign()
    harness.process()
    assert harness.step(MessageKind.PRE_VOTE_RESPONSE, 2, 2) == []
    assert {message.kind for message in harness.sync()} == {MessageKind.VOTE}


def test_vote_response_waits_for_sync() -> None:
    """A vote is only sent once it is durable (section 5.1, figure 2)."""
    harness = single_node([1, 2, 3])
    harness.hold_sync = True
    assert harness.step(MessageKind.VOTE, 2, 2, index=1, log_term=1) == []
    (response,) = harness.sync()
    assert (response.kind, response.reject) == (MessageKind.VOTE_RESPONSE, False)
    assert harness.disk.hard_state == HardState(2, 2, 1)


def test_one_vote_per_term() -> None:
    """Only the first candidate of a term gets the vote, even if it asks twice (section 5.2)."""
    harness = single_node([1, 2, 3])
    responses = [harness.step(MessageKind.VOTE, sender, 2, index=1, log_term=1)[0].reject for sender in (2, 3, 2)]
    assert responses == [False, True, False]


def test_vote_survives_restart() -> None:
    """A second candidate in the same term is still rejected after a restart (figure 2)."""
    harness = single_node([1, 2, 3])
    harness.step(MessageKind.VOTE, 2, 2, index=1, log_term=1)
    again = NodeHarness(harness.disk, 1)
    (response,) = again.step(MessageKind.VOTE, 3, 2, index=1, log_term=1)
    assert response.reject


def test_term_survives_restart() -> None:
    """Messages from an earlier term are still rejected after a restart (figure 2)."""
    harness = single_node([1, 2, 3])
    harness.step(MessageKind.HEARTBEAT, 2, 7)
    again = NodeHarness(harness.disk, 1)
    assert again.node.term == 7
    again.step(MessageKind.APPEND, 3, 6, index=1, log_term=1, entries=[command(2, 6)])
    assert again.node.last_index == 1


def test_stepping_down_within_the_term_keeps_the_vote() -> None:
    """A candidate that steps down does not vote again in the same term (section 5.2)."""
    harness = single_node([1, 2, 3])
    harness.node.campaign()
    harness.process()
    harness.step(MessageKind.PRE_VOTE_RESPONSE, 2, 2)
    harness.step(MessageKind.HEARTBEAT, 2, 2)
    assert harness.node.role is Role.FOLLOWER
    again = NodeHarness(harness.disk, 1)
    for member in (harness, again):
        (response,) = member.step(MessageKind.VOTE, 3, 2, index=9, log_term=1, transfer=True)
        assert response.reject


def test_failed_pre_vote_keeps_vote() -> None:
    """A failed pre-vote changes neither the term nor the vote (thesis, section 9.6)."""
    harness = single_node([1, 2, 3])
    harness.step(MessageKind.VOTE, 2, 2, index=1, log_term=1)
    harness.node.campaign()
    harness.process()
    for voter in (2, 3):
        harness.step(MessageKind.PRE_VOTE_RESPONSE, voter, 2, reject=True)
    assert harness.node.role is Role.FOLLOWER
    (response,) = harness.step(MessageKind.VOTE, 3, 2, index=1, log_term=1)
    assert response.reject


@pytest.mark.parametrize(
    ("last_index", "last_term", "granted"),
    [
        (3, 2, True),
        (4, 2, True),
        (2, 3, True),
        (2, 2, False),
        (9, 1, False),
    ],
)
@pytest.mark.parametrize("kind", [MessageKind.PRE_VOTE, MessageKind.VOTE])
def test_candidate_needs_up_to_date_log(kind: MessageKind, last_index: int, last_term: int, *, granted: bool) -> None:
    """Logs are compared by their last term first and their length second (section 5.4.1)."""
    harness = single_node([1, 2, 3], entries=[command(2, 2), command(3, 2)])
    (response,) = harness.step(kind, 2, 4, index=last_index, log_term=last_term)
    assert response.reject is not granted


def test_pre_vote_changes_no_state() -> None:
    """Granting a pre-vote changes neither the term nor the vote (thesis, section 9.6)."""
    harness = single_node([1, 2, 3])
    before = harness.disk.hard_state
    (response,) = harness.step(MessageKind.PRE_VOTE, 2, 9, index=1, log_term=1)
    assert (response.term, response.reject) == (9, False)
    assert harness.node.term == 1
    assert harness.disk.hard_state == before


def test_pre_vote_is_not_exclusive() -> None:
    """A member may grant pre-votes to several candidates (thesis, section 9.6)."""
    harness = single_node([1, 2, 3])
    assert not harness.step(MessageKind.PRE_VOTE, 2, 2, index=1, log_term=1)[0].reject
    assert not harness.step(MessageKind.PRE_VOTE, 3, 2, index=1, log_term=1)[0].reject


def test_votes_from_other_campaigns_are_ignored() -> None:
    """Pre-votes and votes only count in the term for which they were requested."""
    harness = single_node([1, 2, 3])
    harness.node.campaign()
    harness.process()
    harness.step(MessageKind.PRE_VOTE_RESPONSE, 2, 5)
    assert harness.node.role is Role.PRE_CANDIDATE
    harness.step(MessageKind.PRE_VOTE_RESPONSE, 2, 2)
    harness.step(MessageKind.VOTE_RESPONSE, 2, 1)
    assert harness.node.role is Role.CANDIDATE


@pytest.mark.parametrize("kind", [MessageKind.VOTE, MessageKind.PRE_VOTE])
def test_leader_lease_blocks_votes(kind: MessageKind) -> None:
    """Vote requests are ignored during the leader lease, and the term stays (thesis, section 4.2.3)."""
    follower = single_node([1, 2, 3])
    follower.step(MessageKind.HEARTBEAT, 2, 2)
    assert follower.step(kind, 3, 9, index=9, log_term=9) == []
    assert follower.node.term == 2
    leader = single_node([1, 2, 3])
    elect(leader, [1, 2])
    assert leader.step(kind, 3, 9, index=9, log_term=9) == []
    assert leader.node.role is Role.LEADER


def test_leader_lease_expires() -> None:
    """A follower votes again after the minimum election timeout (thesis, section 4.2.3)."""
    harness = single_node([1, 2, 3])
    harness.step(MessageKind.HEARTBEAT, 2, 2)
    for _ in range(10):
        harness.node.tick()
    (response,) = harness.step(MessageKind.VOTE, 3, 3, index=1, log_term=1)
    assert not response.reject


def test_transfer_overrides_leader_lease() -> None:
    """A vote for a leadership transfer is granted despite the lease (thesis, section 4.2.3)."""
    harness = single_node([1, 2, 3])
    harness.step(MessageKind.HEARTBEAT, 2, 2)
    (response,) = harness.step(MessageKind.VOTE, 3, 3, index=1, log_term=1, transfer=True)
    assert not response.reject


def test_a_leader_without_a_quorum_steps_down() -> None:
    """A leader steps down after an election timeout without responses from a majority (thesis, section 6.2)."""
    harness = single_node([1, 2, 3, 4, 5])
    elect(harness, [1, 2, 3])
    for _ in range(30):
        harness.node.tick()
        harness.step(MessageKind.HEARTBEAT_RESPONSE, 2, 2)
        harness.step(MessageKind.HEARTBEAT_RESPONSE, 3, 2)
    assert harness.node.role is Role.LEADER
    for _ in range(11):
        harness.node.tick()
        harness.step(MessageKind.HEARTBEAT_RESPONSE, 2, 2)
    assert harness.node.role is Role.FOLLOWER
    assert harness.node.term == 2


def test_check_quorum_ignores_learners() -> None:
    """Responses from learners do not stop a leader from stepping down."""
    harness = single_node([1, 2, 3], learners=[4, 5])
    elect(harness, [1, 2])
    for _ in range(11):
        harness.node.tick()
        for learner in (4, 5):
            harness.step(MessageKind.HEARTBEAT_RESPONSE, learner, 2)
    assert harness.node.role is Role.FOLLOWER


@pytest.mark.parametrize("kind", list(MessageKind))
def test_higher_term_deposes_leader(kind: MessageKind) -> None:
    """A leader steps down on seeing a higher term, except in pre-vote messages."""
    harness = single_node([1, 2, 3])
    elect(harness, [1, 2])
    transfer = kind is MessageKind.VOTE
    harness.step(kind, 2, 5, index=1, log_term=1, transfer=transfer)
    if kind is MessageKind.REMOVED:
        assert harness.node.removed
    elif kind in {MessageKind.PRE_VOTE, MessageKind.PRE_VOTE_RESPONSE}:
        assert (harness.node.role, harness.node.term) == (Role.LEADER, 2)
    else:
        assert (harness.node.role, harness.node.term) == (Role.FOLLOWER, 5)


@pytest.mark.parametrize(
    "kind", [MessageKind.APPEND, MessageKind.HEARTBEAT, MessageKind.SNAPSHOT, MessageKind.PRE_VOTE]
)
def test_stale_sender_learns_current_term(kind: MessageKind) -> None:
    """A stale leader or pre-candidate receives the current term (section 5.1)."""
    harness = single_node([1, 2, 3])
    harness.step(MessageKind.HEARTBEAT, 2, 5)
    (response,) = harness.step(kind, 3, 4, index=1, log_term=1)
    assert (response.to, response.term) == (3, 5)


def test_new_leader_appends_no_op() -> None:
    """A new leader immediately appends and sends an entry of its own term (section 8)."""
    harness = single_node([1, 2, 3])
    sent = elect(harness, [1, 2])
    assert {(message.to, message.index, len(message.entries)) for message in sent} == {(2, 1, 1), (3, 1, 1)}
    assert harness.node.last_index == 2


def test_a_learner_never_campaigns() -> None:
    """A learner never requests votes (thesis, section 4.2.1)."""
    harness = single_node([2, 3], learners=[1])
    for _ in range(100):
        harness.node.tick()
    assert harness.process() == []


def test_empty_member_never_campaigns() -> None:
    """A joining member without a snapshot does not elect itself."""
    network = Network([1, 2, 3])
    network.start(4)
    network.tick(100, 4)
    assert (network[4].node.role, network[4].node.term) == (Role.FOLLOWER, 0)


def test_empty_member_rejects_entries() -> None:
    """A joining member rejects entries until it has the bootstrap snapshot."""
    network = Network([1, 2, 3])
    network.start(4)
    response = network[4].step(MessageKind.APPEND, 1, 2, index=1, log_term=1, entries=[command(2, 2)])
    assert response[0].reject
    assert network[4].node.last_index == 0


def test_unknown_candidate_can_get_vote() -> None:
    """A member votes for an unknown candidate, whose membership may be newer (thesis, section 4.1)."""
    harness = single_node([1, 2, 3])
    (response,) = harness.step(MessageKind.VOTE, 9, 2, index=1, log_term=1)
    assert not response.reject


def test_a_candidate_follows_the_leader_of_its_term() -> None:
    """A candidate that hears from a leader of its own term follows it (section 5.2)."""
    harness = single_node([1, 2, 3])
    harness.node.campaign()
    harness.process()
    harness.step(MessageKind.PRE_VOTE_RESPONSE, 2, 2)
    harness.step(MessageKind.APPEND, 3, 2, index=1, log_term=1, entries=[command(2, 2)])
    assert (harness.node.role, harness.node.leader_id, harness.node.last_index) == (Role.FOLLOWER, 3, 2)


def test_log_ahead_of_hard_state_is_rejected() -> None:
    """Recovery rejects a log with a higher term than the hard state."""
    with pytest.raises(ValueError, match="the stored term is 2"):
        NodeHarness(Disk(HardState(2, 0, 1), bootstrap_snapshot([1]), [command(2, 3)]), 1)


def test_recovered_commit_index_is_capped() -> None:
    """The recovered commit index is capped at the end of the log."""
    harness = single_node([1, 2, 3], entries=[command(2, 2)], hard_state=HardState(2, 0, 9))
    assert isinstance(harness.disk.recovered(), Recovered)
    assert harness.node.commit_index == 2
    assert harness.node.membership == members([1, 2, 3])


def test_minority_failure_is_tolerated() -> None:
    """Five members can elect a leader and commit while two are down (section 5.2)."""
    harness = single_node([1, 2, 3, 4, 5])
    elect(harness, [1, 2, 3])
    acknowledge(harness, 2)
    assert harness.node.commit_index == 1
    acknowledge(harness, 3)
    assert harness.node.commit_index == 2
