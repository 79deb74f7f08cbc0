"""Rules for reads (thesis, section 6.4) and leadership transfer (thesis, section 3.10)."""

import pytest

from orch_raft.core.messages import MessageKind
from orch_raft.core.ready import Proposed, RefusalReason, Refused
from orch_raft.engine import Role
from unit.raft.core.lab import Bench, Lab, acknowledge, elect, lone


def _leader(voters: int = 3, **bounds: int) -> Bench:
    bench = lone(range(1, voters + 1), **bounds)
    elect(bench, range(1, voters // 2 + 2))
    acknowledge(bench, *range(2, voters + 1))
    return bench


def _round(bench: Bench) -> bytes:
    """Returns the context of the pending heartbeats."""
    (context,) = {message.context for message in bench.turn() if message.kind is MessageKind.HEARTBEAT}
    return context


def test_a_read_waits_for_a_majority() -> None:
    """A read completes once a majority has confirmed the leadership (thesis, section 6.4, step 3)."""
    bench = _leader(5)
    bench.node.read_index(b"r")
    context = _round(bench)
    assert bench.reads == {}
    bench.step(MessageKind.HEARTBEAT_ANSWER, 2, 2, context=context)
    assert bench.reads == {}
    bench.step(MessageKind.HEARTBEAT_ANSWER, 3, 2, context=context)
    assert bench.reads == {b"r": 2}


def test_earlier_round_does_not_confirm_read() -> None:
    """Responses to heartbeats sent before a read do not confirm it."""
    bench = _leader()
    bench.node.read_index(b"first")
    earlier = _round(bench)
    bench.step(MessageKind.HEARTBEAT_ANSWER, 2, 2, context=earlier)
    bench.node.read_index(b"second")
    _round(bench)
    bench.step(MessageKind.HEARTBEAT_ANSWER, 3, 2, context=earlier)
    bench.step(MessageKind.HEARTBEAT_ANSWER, 3, 2)
    assert bench.reads == {b"first": 2}


def test_learners_do_not_confirm_reads() -> None:
    """Only voters count towards the read quorum."""
    bench = lone([1, 2, 3], learners=[4, 5])
    elect(bench, [1, 2])
    acknowledge(bench, 2)
    bench.node.read_index(b"r")
    context = _round(bench)
    for learner in (4, 5):
        bench.step(MessageKind.HEARTBEAT_ANSWER, learner, 2, context=context)
    assert bench.reads == {}


def test_read_waits_for_commit_in_term() -> None:
    """A new leader delays reads until it has committed in its term (thesis, section 6.4, step 1)."""
    bench = lone([1, 2, 3])
    elect(bench, [1, 2])
    bench.node.read_index(b"r")
    assert [message for message in bench.turn() if message.context] == []
    sent = acknowledge(bench, 2)
    (context,) = {message.context for message in sent if message.context}
    bench.step(MessageKind.HEARTBEAT_ANSWER, 2, 2, context=context)
    assert bench.reads == {b"r": 2}


def test_read_index_covers_earlier_commits() -> None:
    """The read index covers everything committed before the read."""
    bench = _leader()
    bench.node.propose([b"a"] * 5)
    bench.turn()
    acknowledge(bench, 2)
    bench.node.read_index(b"r")
    context = _round(bench)
    bench.step(MessageKind.HEARTBEAT_ANSWER, 3, 2, context=context)
    assert bench.reads == {b"r": 7}


def test_reads_are_batched() -> None:
    """A burst of reads takes only two heartbeat rounds."""
    bench = _leader()
    bench.node.read_index(b"0")
    context = _round(bench)
    for number in range(1, 100):
        bench.node.read_index(b"%d" % number)
    assert [message for message in bench.turn() if message.kind is MessageKind.HEARTBEAT] == []
    sent = bench.step(MessageKind.HEARTBEAT_ANSWER, 2, 2, context=context)
    (second,) = {message.context for message in sent if message.context}
    bench.step(MessageKind.HEARTBEAT_ANSWER, 2, 2, context=second)
    assert len(bench.reads) == 100


def test_lost_round_is_retried() -> None:
    """Every heartbeat repeats the current round, so a lost one only delays reads."""
    bench = _leader()
    bench.node.read_index(b"r")
    context = _round(bench)
    bench.node.tick()
    assert _round(bench) == context
    bench.step(MessageKind.HEARTBEAT_ANSWER, 2, 2, context=context)
    assert bench.reads == {b"r": 2}


def test_sole_voter_reads_immediately() -> None:
    """The only voter needs no confirmation."""
    lab = Lab([1])
    lab.elect(1)
    lab[1].node.read_index(b"r")
    lab.turn(1)
    assert lab[1].reads == {b"r": 2}


@pytest.mark.parametrize("reader", [2, 3, 4])
def test_followers_and_learners_read_through_the_leader(reader: int) -> None:
    """Followers and learners get their read index from the leader (thesis, end of section 6.4)."""
    lab = Lab([1, 2, 3], learners=[4])
    lab.elect(1)
    lab.propose(1, b"a")
    lab[reader].node.read_index(b"r")
    lab.deliver()
    assert lab[reader].reads == {b"r": 3}


def test_step_down_refuses_pending_reads() -> None:
    """A leader that steps down refuses pending local and forwarded reads."""
    bench = _leader()
    bench.node.read_index(b"own")
    bench.step(MessageKind.READ_INDEX, 2, 2, context=b"theirs")
    left = bench.step(MessageKind.HEARTBEAT, 3, 5)
    assert bench.refused_reads == [b"own"]
    assert [(message.to, message.context) for message in left if message.reject] == [(2, b"theirs")]


def test_reads_need_a_leader() -> None:
    """A follower without a leader refuses local and forwarded reads."""
    bench = lone([1, 2, 3])
    assert bench.node.read_index(b"r") == Refused(RefusalReason.NO_LEADER)
    (answer,) = bench.step(MessageKind.READ_INDEX, 2, 1, context=b"theirs")
    assert (answer.kind, answer.reject, answer.context) == (MessageKind.READ_INDEX_ANSWER, True, b"theirs")


def test_pending_read_limit() -> None:
    """Local and forwarded reads are refused beyond the limit."""
    bench = _leader(max_waiting_reads=2)
    assert bench.node.read_index(b"1") is None
    assert bench.node.read_index(b"2") is None
    assert bench.node.read_index(b"3") == Refused(RefusalReason.TOO_MANY_READS)
    answers = bench.step(MessageKind.READ_INDEX, 2, 2, context=b"4")
    assert [answer.reject for answer in answers if answer.kind is MessageKind.READ_INDEX_ANSWER] == [True]


# ---- leadership transfer -------------------------------------------------------------------------


def test_leadership_transfer() -> None:
    """An up-to-date target becomes the leader without an election timeout (thesis, section 3.10)."""
    lab = Lab([1, 2, 3])
    lab.elect(1)
    assert lab[1].node.transfer(3) is None
    lab.deliver()
    assert lab.leader() == 3


def test_transfer_waits_for_target_log() -> None:
    """A lagging target receives TIMEOUT_NOW only after catching up (thesis, section 3.10, step 2)."""
    bench = _leader()
    bench.node.propose([b"a"])
    bench.node.transfer(2)
    assert MessageKind.TIMEOUT_NOW not in {message.kind for message in bench.turn()}
    sent = acknowledge(bench, 2)
    assert [message.to for message in sent if message.kind is MessageKind.TIMEOUT_NOW] == [2]


def test_transfer_blocks_proposals() -> None:
    """Proposals are refused during a transfer and accepted after it times out (thesis, section 3.10)."""
    bench = _leader()
    bench.node.transfer(2)
    assert bench.node.propose([b"a"]) == Refused(RefusalReason.TRANSFERRING)
    for _ in range(10):
        bench.node.tick()
        bench.step(MessageKind.HEARTBEAT_ANSWER, 3, 2)
    assert bench.node.transfer_target == 0
    assert isinstance(bench.node.propose([b"a"]), Proposed)


@pytest.mark.parametrize("target", [1, 4, 9])
def test_transfer_needs_another_voter(target: int) -> None:
    """A transfer to the leader itself, a learner or an unknown member is refused."""
    bench = lone([1, 2, 3], learners=[4])
    elect(bench, [1, 2])
    refused = bench.node.transfer(target)
    assert refused is not None
    assert refused.reason is RefusalReason.CANNOT_TAKE_OVER


def test_transfer_needs_reachable_target() -> None:
    """A voter that has not responded for an election timeout cannot take over."""
    bench = _leader()
    for _ in range(11):
        bench.node.tick()
        bench.step(MessageKind.HEARTBEAT_ANSWER, 2, 2)
    refused = bench.node.transfer(3)
    assert refused == Refused(RefusalReason.CANNOT_TAKE_OVER, "it does not answer")


def test_timeout_now_must_come_from_leader() -> None:
    """TIMEOUT_NOW is ignored unless it comes from the current leader."""
    bench = lone([1, 2, 3])
    bench.step(MessageKind.HEARTBEAT, 2, 2)
    bench.step(MessageKind.TIMEOUT_NOW, 3, 2)
    assert bench.node.role is Role.FOLLOWER
    bench.step(MessageKind.TIMEOUT_NOW, 2, 2)
    assert bench.node.role is Role.CANDIDATE
