"""Election rules: Raft paper, sections 5.1, 5.2 and 5.4.1; thesis, sections 3.10, 4.2.3, 6.2 and 9.6."""

import pytest

from orch_raft.core.messages import MessageKind
from orch_raft.core.ready import Recovered
from orch_raft.engine import Role
from orch_raft.log.records import HardState
from unit.raft.core.lab import Bench, Disk, Lab, acknowledge, command, elect, founding, lone, members


def test_member_starts_as_follower() -> None:
    """A member starts as a follower, regardless of its previous role (section 5.2)."""
    lab = Lab([1, 2, 3])
    lab.elect(1)
    lab.restart(1)
    assert lab[1].node.role is Role.FOLLOWER
    assert lab[1].node.leader_id == 0


def test_voter_campaigns_after_election_timeout() -> None:
    """A voter requests pre-votes after one to two election timeouts without a leader (section 5.2)."""
    bench = lone([1, 2, 3])
    for _ in range(9):
        bench.node.tick()
    assert bench.turn() == []
    for _ in range(11):
        bench.node.tick()
    asked = bench.turn()
    assert {message.kind for message in asked} == {MessageKind.PRE_VOTE}
    assert {message.to for message in asked} == {2, 3}


def test_election_timeout_is_randomised() -> None:
    """Election timeouts vary so that split votes are rare (section 5.2)."""
    lengths = set()
    for seed in range(20):
        bench = Bench(Disk(snapshot=founding([1, 2, 3])), 1, seed=seed)
        ticks = 0
        while bench.node.role is Role.FOLLOWER:
            bench.node.tick()
            ticks += 1
        lengths.add(ticks)
    assert len(lengths) > 3
    assert lengths <= set(range(10, 20))


@pytest.mark.parametrize("kind", [MessageKind.HEARTBEAT, MessageKind.APPEND])
def test_leader_message_resets_election_timer(kind: MessageKind) -> None:
    """A message from the leader restarts the election timer (section 5.2)."""
    bench = lone([1, 2, 3])
    for _ in range(10):
        for _ in range(9):
            bench.node.tick()
        bench.step(kind, 2, 2, **({"index": 1, "log_term": 1} if kind is MessageKind.APPEND else {}))
    assert bench.node.role is Role.FOLLOWER


@pytest.mark.parametrize(("voters", "needed"), [(1, 1), (2, 2), (3, 2), (4, 3), (5, 3), (6, 4), (7, 4)])
def test_election_needs_majority(voters: int, needed: int) -> None:
    """A candidate needs strictly more than half of the votes (section 5.2)."""
    bench = lone(range(1, voters + 1))
    bench.node.campaign()
    bench.turn()
    for voter in range(2, needed + 1):
        assert bench.node.role is Role.PRE_CANDIDATE
        bench.step(MessageKind.PRE_VOTE_ANSWER, voter, 2)
    for voter in range(2, needed + 1):
        assert bench.node.role is Role.CANDIDATE
        bench.step(MessageKind.VOTE_ANSWER, voter, 2)
    assert bench.node.role is Role.LEADER


def test_a_vote_counts_once() -> None:
    """A duplicated vote counts once."""
    bench = lone([1, 2, 3, 4, 5])
    bench.node.campaign()
    bench.turn()
    for voter in (2, 3):
        bench.step(MessageKind.PRE_VOTE_ANSWER, voter, 2)
    for _ in range(3):
        bench.step(MessageKind.VOTE_ANSWER, 2, 2)
    assert bench.node.role is Role.CANDIDATE


@pytest.mark.parametrize("stranger", [4, 9])
def test_only_voters_votes_count(stranger: int) -> None:
    """Votes from learners and unknown members are ignored (thesis, section 4.2.1)."""
    bench = lone([1, 2, 3], learners=[4])
    bench.node.campaign()
    bench.turn()
    bench.step(MessageKind.PRE_VOTE_ANSWER, stranger, 2)
    assert bench.node.role is Role.PRE_CANDIDATE
    bench.step(MessageKind.PRE_VOTE_ANSWER, 2, 2)
    bench.step(MessageKind.VOTE_ANSWER, stranger, 2)
    assert bench.node.role is Role.CANDIDATE
    bench.step(MessageKind.VOTE_ANSWER, 2, 2)
    assert bench.node.role is Role.LEADER


def test_own_vote_counts_after_sync() -> None:
    """A sole voter persists its vote before leading, so it cannot lead the same term twice."""
    bench = lone([1])
    bench.hold_sync = True
    bench.node.campaign()
    bench.turn()
    assert bench.node.role is Role.CANDIDATE
    bench.sync()
    assert bench.node.role is Role.LEADER


def test_vote_request_waits_for_sync() -> None:
    """A vote request is only sent once the term and the log are durable."""
    bench = lone([1, 2, 3])
    bench.hold_sync = True
    bench.node.campaign()
    bench.turn()
    assert bench.step(MessageKind.PRE_VOTE_ANSWER, 2, 2) == []
    assert {message.kind for message in bench.sync()} == {MessageKind.VOTE}


def test_vote_response_waits_for_sync() -> None:
    """A vote is only sent once it is durable (section 5.1, figure 2)."""
    bench = lone([1, 2, 3])
    bench.hold_sync = True
    assert bench.step(MessageKind.VOTE, 2, 2, index=1, log_term=1) == []
    (answer,) = bench.sync()
    assert (answer.kind, answer.reject) == (MessageKind.VOTE_ANSWER, False)
    assert bench.disk.hard_state == HardState(2, 2, 1)


def test_one_vote_per_term() -> None:
    """Only the first candidate of a term gets the vote, even if it asks twice (section 5.2)."""
    bench = lone([1, 2, 3])
    answers = [bench.step(MessageKind.VOTE, sender, 2, index=1, log_term=1)[0].reject for sender in (2, 3, 2)]
    assert answers == [False, True, False]


def test_vote_survives_restart() -> None:
    """A second candidate in the same term is still rejected after a restart (figure 2)."""
    bench = lone([1, 2, 3])
    bench.step(MessageKind.VOTE, 2, 2, index=1, log_term=1)
    again = Bench(bench.disk, 1)
    (answer,) = again.step(MessageKind.VOTE, 3, 2, index=1, log_term=1)
    assert answer.reject


def test_term_survives_restart() -> None:
    """Messages from an earlier term are still rejected after a restart (figure 2)."""
    bench = lone([1, 2, 3])
    bench.step(MessageKind.HEARTBEAT, 2, 7)
    again = Bench(bench.disk, 1)
    assert again.node.term == 7
    again.step(MessageKind.APPEND, 3, 6, index=1, log_term=1, entries=[command(2, 6)])
    assert again.node.last_index == 1


def test_stepping_down_within_the_term_keeps_the_vote() -> None:
    """A candidate that steps down does not vote again in the same term (section 5.2)."""
    bench = lone([1, 2, 3])
    bench.node.campaign()
    bench.turn()
    bench.step(MessageKind.PRE_VOTE_ANSWER, 2, 2)
    bench.step(MessageKind.HEARTBEAT, 2, 2)
    assert bench.node.role is Role.FOLLOWER
    again = Bench(bench.disk, 1)
    for each in (bench, again):
        (answer,) = each.step(MessageKind.VOTE, 3, 2, index=9, log_term=1, transfer=True)
        assert answer.reject


def test_failed_pre_vote_keeps_vote() -> None:
    """A failed pre-vote changes neither the term nor the vote (thesis, section 9.6)."""
    bench = lone([1, 2, 3])
    bench.step(MessageKind.VOTE, 2, 2, index=1, log_term=1)
    bench.node.campaign()
    bench.turn()
    for voter in (2, 3):
        bench.step(MessageKind.PRE_VOTE_ANSWER, voter, 2, reject=True)
    assert bench.node.role is Role.FOLLOWER
    (answer,) = bench.step(MessageKind.VOTE, 3, 2, index=1, log_term=1)
    assert answer.reject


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
    bench = lone([1, 2, 3], entries=[command(2, 2), command(3, 2)])
    (answer,) = bench.step(kind, 2, 4, index=last_index, log_term=last_term)
    assert answer.reject is not granted


def test_pre_vote_changes_no_state() -> None:
    """Granting a pre-vote changes neither the term nor the vote (thesis, section 9.6)."""
    bench = lone([1, 2, 3])
    before = bench.disk.hard_state
    (answer,) = bench.step(MessageKind.PRE_VOTE, 2, 9, index=1, log_term=1)
    assert (answer.term, answer.reject) == (9, False)
    assert bench.node.term == 1
    assert bench.disk.hard_state == before


def test_pre_vote_is_not_exclusive() -> None:
    """A member may grant pre-votes to several candidates (thesis, section 9.6)."""
    bench = lone([1, 2, 3])
    assert not bench.step(MessageKind.PRE_VOTE, 2, 2, index=1, log_term=1)[0].reject
    assert not bench.step(MessageKind.PRE_VOTE, 3, 2, index=1, log_term=1)[0].reject


def test_votes_from_other_campaigns_are_ignored() -> None:
    """Pre-votes and votes only count in the term for which they were requested."""
    bench = lone([1, 2, 3])
    bench.node.campaign()
    bench.turn()
    bench.step(MessageKind.PRE_VOTE_ANSWER, 2, 5)
    assert bench.node.role is Role.PRE_CANDIDATE
    bench.step(MessageKind.PRE_VOTE_ANSWER, 2, 2)
    bench.step(MessageKind.VOTE_ANSWER, 2, 1)
    assert bench.node.role is Role.CANDIDATE


@pytest.mark.parametrize("kind", [MessageKind.VOTE, MessageKind.PRE_VOTE])
def test_leader_lease_blocks_votes(kind: MessageKind) -> None:
    """Vote requests are ignored during the leader lease, and the term stays (thesis, section 4.2.3)."""
    follower = lone([1, 2, 3])
    follower.step(MessageKind.HEARTBEAT, 2, 2)
    assert follower.step(kind, 3, 9, index=9, log_term=9) == []
    assert follower.node.term == 2
    leader = lone([1, 2, 3])
    elect(leader, [1, 2])
    assert leader.step(kind, 3, 9, index=9, log_term=9) == []
    assert leader.node.role is Role.LEADER


def test_leader_lease_expires() -> None:
    """A follower votes again after the minimum election timeout (thesis, section 4.2.3)."""
    bench = lone([1, 2, 3])
    bench.step(MessageKind.HEARTBEAT, 2, 2)
    for _ in range(10):
        bench.node.tick()
    (answer,) = bench.step(MessageKind.VOTE, 3, 3, index=1, log_term=1)
    assert not answer.reject


def test_transfer_overrides_leader_lease() -> None:
    """A vote for a leadership transfer is granted despite the lease (thesis, section 4.2.3)."""
    bench = lone([1, 2, 3])
    bench.step(MessageKind.HEARTBEAT, 2, 2)
    (answer,) = bench.step(MessageKind.VOTE, 3, 3, index=1, log_term=1, transfer=True)
    assert not answer.reject


def test_a_leader_without_a_quorum_steps_down() -> None:
    """A leader steps down after an election timeout without responses from a majority (thesis, section 6.2)."""
    bench = lone([1, 2, 3, 4, 5])
    elect(bench, [1, 2, 3])
    for _ in range(30):
        bench.node.tick()
        bench.step(MessageKind.HEARTBEAT_ANSWER, 2, 2)
        bench.step(MessageKind.HEARTBEAT_ANSWER, 3, 2)
    assert bench.node.role is Role.LEADER
    for _ in range(11):
        bench.node.tick()
        bench.step(MessageKind.HEARTBEAT_ANSWER, 2, 2)
    assert bench.node.role is Role.FOLLOWER
    assert bench.node.term == 2


def test_check_quorum_ignores_learners() -> None:
    """Responses from learners do not stop a leader from stepping down."""
    bench = lone([1, 2, 3], learners=[4, 5])
    elect(bench, [1, 2])
    for _ in range(11):
        bench.node.tick()
        for learner in (4, 5):
            bench.step(MessageKind.HEARTBEAT_ANSWER, learner, 2)
    assert bench.node.role is Role.FOLLOWER


@pytest.mark.parametrize("kind", list(MessageKind))
def test_higher_term_deposes_leader(kind: MessageKind) -> None:
    """A leader steps down on seeing a higher term, except in pre-vote messages."""
    bench = lone([1, 2, 3])
    elect(bench, [1, 2])
    transfer = kind is MessageKind.VOTE
    bench.step(kind, 2, 5, index=1, log_term=1, transfer=transfer)
    if kind is MessageKind.REMOVED:
        assert bench.node.removed
    elif kind in {MessageKind.PRE_VOTE, MessageKind.PRE_VOTE_ANSWER}:
        assert (bench.node.role, bench.node.term) == (Role.LEADER, 2)
    else:
        assert (bench.node.role, bench.node.term) == (Role.FOLLOWER, 5)


@pytest.mark.parametrize(
    "kind", [MessageKind.APPEND, MessageKind.HEARTBEAT, MessageKind.SNAPSHOT, MessageKind.PRE_VOTE]
)
def test_stale_sender_learns_current_term(kind: MessageKind) -> None:
    """A stale leader or pre-candidate receives the current term (section 5.1)."""
    bench = lone([1, 2, 3])
    bench.step(MessageKind.HEARTBEAT, 2, 5)
    (answer,) = bench.step(kind, 3, 4, index=1, log_term=1)
    assert (answer.to, answer.term) == (3, 5)


def test_new_leader_appends_no_op() -> None:
    """A new leader immediately appends and sends an entry of its own term (section 8)."""
    bench = lone([1, 2, 3])
    sent = elect(bench, [1, 2])
    assert {(message.to, message.index, len(message.entries)) for message in sent} == {(2, 1, 1), (3, 1, 1)}
    assert bench.node.last_index == 2


def test_a_learner_never_campaigns() -> None:
    """A learner never requests votes (thesis, section 4.2.1)."""
    bench = lone([2, 3], learners=[1])
    for _ in range(100):
        bench.node.tick()
    assert bench.turn() == []


def test_empty_member_never_campaigns() -> None:
    """A joining member without a snapshot does not elect itself."""
    lab = Lab([1, 2, 3])
    lab.start(4)
    lab.tick(100, 4)
    assert (lab[4].node.role, lab[4].node.term) == (Role.FOLLOWER, 0)


def test_empty_member_rejects_entries() -> None:
    """A joining member rejects entries until it has the bootstrap snapshot."""
    lab = Lab([1, 2, 3])
    lab.start(4)
    answer = lab[4].step(MessageKind.APPEND, 1, 2, index=1, log_term=1, entries=[command(2, 2)])
    assert answer[0].reject
    assert lab[4].node.last_index == 0


def test_unknown_candidate_can_get_vote() -> None:
    """A member votes for an unknown candidate, whose membership may be newer (thesis, section 4.1)."""
    bench = lone([1, 2, 3])
    (answer,) = bench.step(MessageKind.VOTE, 9, 2, index=1, log_term=1)
    assert not answer.reject


def test_a_candidate_follows_the_leader_of_its_term() -> None:
    """A candidate that hears from a leader of its own term follows it (section 5.2)."""
    bench = lone([1, 2, 3])
    bench.node.campaign()
    bench.turn()
    bench.step(MessageKind.PRE_VOTE_ANSWER, 2, 2)
    bench.step(MessageKind.APPEND, 3, 2, index=1, log_term=1, entries=[command(2, 2)])
    assert (bench.node.role, bench.node.leader_id, bench.node.last_index) == (Role.FOLLOWER, 3, 2)


def test_log_ahead_of_hard_state_is_rejected() -> None:
    """Recovery rejects a log with a higher term than the hard state."""
    with pytest.raises(ValueError, match="after the last term 2"):
        Bench(Disk(HardState(2, 0, 1), founding([1]), [command(2, 3)]), 1)


def test_recovered_commit_index_is_capped() -> None:
    """The recovered commit index is capped at the end of the log."""
    bench = lone([1, 2, 3], entries=[command(2, 2)], hard_state=HardState(2, 0, 9))
    assert isinstance(bench.disk.recovered(), Recovered)
    assert bench.node.commit_index == 2
    assert bench.node.membership == members([1, 2, 3])


def test_minority_failure_is_tolerated() -> None:
    """Five members can elect a leader and commit while two are down (section 5.2)."""
    bench = lone([1, 2, 3, 4, 5])
    elect(bench, [1, 2, 3])
    acknowledge(bench, 2)
    assert bench.node.commit_index == 1
    acknowledge(bench, 3)
    assert bench.node.commit_index == 2
