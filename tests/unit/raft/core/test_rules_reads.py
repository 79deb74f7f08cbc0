"""Rules for reads (thesis, section 6.4) and leadership transfer (thesis, section 3.10)."""

import pytest

from orch_consensus.datastore import Role
from orch_raft.core.messages import MessageKind
from orch_raft.core.ready import Proposed, RefusalReason, Refused
from support.raft.core.harness import Network, NodeHarness, acknowledge, elect, single_node


def _leader(voters: int = 3, **limits: int) -> NodeHarness:
    harness = single_node(range(1, voters + 1), **limits)
    elect(harness, range(1, voters // 2 + 2))
    acknowledge(harness, *range(2, voters + 1))
    return harness


def _round(harness: NodeHarness) -> bytes:
    """Returns the context of the pending heartbeats."""
    (context,) = {message.context for message in harness.process() if message.kind is MessageKind.HEARTBEAT}
    return context


def test_a_read_waits_for_a_majority() -> None:
    """A read completes once a majority has confirmed the leadership (thesis, section 6.4, step 3)."""
    harness = _leader(5)
    harness.node.read_index(b"r")
    context = _round(harness)
    assert harness.reads == {}
    harness.step(MessageKind.HEARTBEAT_RESPONSE, 2, 2, context=context)
    assert harness.reads == {}
    harness.step(MessageKind.HEARTBEAT_RESPONSE, 3, 2, context=context)
    assert harness.reads == {b"r": 2}


def test_earlier_round_does_not_confirm_read() -> None:
    """Responses to heartbeats sent before a read do not confirm it."""
    harness = _leader()
    harness.node.read_index(b"first")
    earlier = _round(harness)
    harness.step(MessageKind.HEARTBEAT_RESPONSE, 2, 2, context=earlier)
    harness.node.read_index(b"second")
    _round(harness)
    harness.step(MessageKind.HEARTBEAT_RESPONSE, 3, 2, context=earlier)
    harness.step(MessageKind.HEARTBEAT_RESPONSE, 3, 2)
    assert harness.reads == {b"first": 2}


def test_learners_do_not_confirm_reads() -> None:
    """Only voters count towards the read quorum."""
    harness = single_node([1, 2, 3], learners=[4, 5])
    elect(harness, [1, 2])
    acknowledge(harness, 2)
    harness.node.read_index(b"r")
    context = _round(harness)
    for learner in (4, 5):
        harness.step(MessageKind.HEARTBEAT_RESPONSE, learner, 2, context=context)
    assert harness.reads == {}


def test_read_waits_for_commit_in_term() -> None:
    """A new leader delays reads until it has committed in its term (thesis, section 6.4, step 1)."""
    harness = single_node([1, 2, 3])
    elect(harness, [1, 2])
    harness.node.read_index(b"r")
    assert [message for message in harness.process() if message.context] == []
    sent = acknowledge(harness, 2)
    (context,) = {message.context for message in sent if message.context}
    harness.step(MessageKind.HEARTBEAT_RESPONSE, 2, 2, context=context)
    assert harness.reads == {b"r": 2}


def test_read_index_covers_earlier_commits() -> None:
    """The read index covers everything committed before the read."""
    harness = _leader()
    harness.node.propose([b"a"] * 5)
    harness.process()
    acknowledge(harness, 2)
    harness.node.read_index(b"r")
    context = _round(harness)
    harness.step(MessageKind.HEARTBEAT_RESPONSE, 3, 2, context=context)
    assert harness.reads == {b"r": 7}


def test_reads_are_batched() -> None:
    """A burst of reads takes only two heartbeat rounds."""
    harness = _leader()
    harness.node.read_index(b"0")
    context = _round(harness)
    for number in range(1, 100):
        harness.node.read_index(b"%d" % number)
    assert [message for message in harness.process() if message.kind is MessageKind.HEARTBEAT] == []
    sent = harness.step(MessageKind.HEARTBEAT_RESPONSE, 2, 2, context=context)
    (second,) = {message.context for message in sent if message.context}
    harness.step(MessageKind.HEARTBEAT_RESPONSE, 2, 2, context=second)
    assert len(harness.reads) == 100


def test_lost_round_is_retried() -> None:
    """Every heartbeat repeats the current round, so a lost one only delays reads."""
    harness = _leader()
    harness.node.read_index(b"r")
    context = _round(harness)
    harness.node.tick()
    assert _round(harness) == context
    harness.step(MessageKind.HEARTBEAT_RESPONSE, 2, 2, context=context)
    assert harness.reads == {b"r": 2}


def test_sole_voter_reads_immediately() -> None:
    """The only voter needs no confirmation."""
    network = Network([1])
    network.elect(1)
    network[1].node.read_index(b"r")
    network.process(1)
    assert network[1].reads == {b"r": 2}


@pytest.mark.parametrize("reader", [2, 3, 4])
def test_followers_and_learners_read_through_the_leader(reader: int) -> None:
    """Followers and learners get their read index from the leader (thesis, end of section 6.4)."""
    network = Network([1, 2, 3], learners=[4])
    network.elect(1)
    network.propose(1, b"a")
    network[reader].node.read_index(b"r")
    network.deliver()
    assert network[reader].reads == {b"r": 3}


def test_step_down_refuses_pending_reads() -> None:
    """A leader that steps down refuses pending local and forwarded reads."""
    harness = _leader()
    harness.node.read_index(b"own")
    harness.step(MessageKind.READ_INDEX, 2, 2, context=b"theirs")
    sent = harness.step(MessageKind.HEARTBEAT, 3, 5)
    assert harness.refused_reads == [b"own"]
    assert [(message.to, message.context) for message in sent if message.reject] == [(2, b"theirs")]


def test_reads_need_a_leader() -> None:
    """A follower without a leader refuses local and forwarded reads."""
    harness = single_node([1, 2, 3])
    assert harness.node.read_index(b"r") == Refused(RefusalReason.NO_LEADER)
    (response,) = harness.step(MessageKind.READ_INDEX, 2, 1, context=b"theirs")
    assert (response.kind, response.reject, response.context) == (MessageKind.READ_INDEX_RESPONSE, True, b"theirs")


def test_pending_read_limit() -> None:
    """Local and forwarded reads are refused beyond the limit."""
    harness = _leader(max_waiting_reads=2)
    assert harness.node.read_index(b"1") is None
    assert harness.node.read_index(b"2") is None
    assert harness.node.read_index(b"3") == Refused(RefusalReason.TOO_MANY_READS)
    responses = harness.step(MessageKind.READ_INDEX, 2, 2, context=b"4")
    assert [response.reject for response in responses if response.kind is MessageKind.READ_INDEX_RESPONSE] == [True]


# ---- leadership transfer -------------------------------------------------------------------------


def test_leadership_transfer() -> None:
    """An up-to-date target becomes the leader without an election timeout (thesis, section 3.10)."""
    network = Network([1, 2, 3])
    network.elect(1)
    assert network[1].node.transfer(3) is None
    network.deliver()
    assert network.leader() == 3


def test_transfer_waits_for_target_log() -> None:
    """A lagging target receives TIMEOUT_NOW only after catching up (thesis, section 3.10, step 2)."""
    harness = _leader()
    harness.node.propose([b"a"])
    harness.node.transfer(2)
    assert MessageKind.TIMEOUT_NOW not in {message.kind for message in harness.process()}
    sent = acknowledge(harness, 2)
    assert [message.to for message in sent if message.kind is MessageKind.TIMEOUT_NOW] == [2]


def test_transfer_blocks_proposals() -> None:
    """Proposals are refused during a transfer and accepted after it times out (thesis, section 3.10)."""
    harness = _leader()
    harness.node.transfer(2)
    assert harness.node.propose([b"a"]) == Refused(RefusalReason.TRANSFERRING)
    for _ in range(10):
        harness.node.tick()
        harness.step(MessageKind.HEARTBEAT_RESPONSE, 3, 2)
    assert harness.node._state.transfer_target == 0
    assert isinstance(harness.node.propose([b"a"]), Proposed)


@pytest.mark.parametrize("target", [1, 4, 9])
def test_transfer_needs_another_voter(target: int) -> None:
    """A transfer to the leader itself, a learner or an unknown member is refused."""
    harness = single_node([1, 2, 3], learners=[4])
    elect(harness, [1, 2])
    refused = harness.node.transfer(target)
    assert refused is not None
    assert refused.reason is RefusalReason.CANNOT_TAKE_OVER


def test_transfer_needs_reachable_target() -> None:
    """A voter that has not responded for an election timeout cannot take over."""
    harness = _leader()
    for _ in range(11):
        harness.node.tick()
        harness.step(MessageKind.HEARTBEAT_RESPONSE, 2, 2)
    refused = harness.node.transfer(3)
    assert refused == Refused(RefusalReason.CANNOT_TAKE_OVER, "it is unreachable")


def test_timeout_now_must_come_from_leader() -> None:
    """TIMEOUT_NOW is ignored unless it comes from the current leader."""
    harness = single_node([1, 2, 3])
    harness.step(MessageKind.HEARTBEAT, 2, 2)
    harness.step(MessageKind.TIMEOUT_NOW, 3, 2)
    assert harness.node.role is Role.FOLLOWER
    harness.step(MessageKind.TIMEOUT_NOW, 2, 2)
    assert harness.node.role is Role.CANDIDATE
