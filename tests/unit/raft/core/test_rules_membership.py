"""Membership change rules: thesis, chapter 4."""

import pytest

from orch_consensus.datastore import MembershipAction, MembershipChange, Role
from orch_consensus.entries import Entry, EntryKind
from orch_consensus.errors import ApplyFailed
from orch_consensus.membership import SnapshotMeta
from orch_raft.core.messages import MessageKind
from orch_raft.core.ready import Proposed, RefusalReason, Refused
from orch_raft.membership_encoding import decode_change, decode_membership, encode_change, encode_membership
from support.raft.core.harness import (
    Disk,
    Network,
    NodeHarness,
    acknowledge,
    bootstrap_snapshot,
    elect,
    member,
    members,
    single_node,
)


def _change(action: MembershipAction, raft_id: int) -> MembershipChange:
    return MembershipChange(action, member(raft_id))


def _entry(index: int, term: int, action: MembershipAction, raft_id: int) -> Entry:
    return Entry(index, term, EntryKind.MEMBERSHIP, encode_change(_change(action, raft_id)))


def _reason(response: Proposed | Refused) -> RefusalReason | None:
    return response.reason if isinstance(response, Refused) else None


def _leader(voters: int = 3, **limits: int) -> NodeHarness:
    harness = single_node(range(1, voters + 1), **limits)
    elect(harness, range(1, voters // 2 + 2))
    acknowledge(harness, *range(2, voters + 1))
    return harness


@pytest.mark.parametrize("action", list(MembershipAction))
def test_change_round_trip(action: MembershipAction) -> None:
    """A membership change is unchanged after encoding and decoding."""
    change = _change(action, 77)
    assert decode_change(encode_change(change)) == change


def test_unknown_change_is_fatal() -> None:
    """A member stops if it cannot decode a membership change."""
    harness = single_node([1, 2, 3])
    unknown = Entry(2, 2, EntryKind.MEMBERSHIP, b"\x08\x63")
    with pytest.raises(ApplyFailed, match="newer version"):
        harness.step(MessageKind.APPEND, 2, 2, index=1, log_term=1, entries=[unknown])


def test_one_change_at_a_time() -> None:
    """A second change is refused until the first is committed and applied (thesis, section 4.1)."""
    harness = _leader()
    assert isinstance(harness.node.propose_membership(_change(MembershipAction.ADD_LEARNER, 4)), Proposed)
    second = _change(MembershipAction.ADD_LEARNER, 5)
    assert _reason(harness.node.propose_membership(second)) is RefusalReason.CHANGE_IN_FLIGHT
    harness.process()
    harness.hold_apply = True
    acknowledge(harness, 2)
    assert _reason(harness.node.propose_membership(second)) is RefusalReason.CHANGE_IN_FLIGHT
    harness.apply()
    assert isinstance(harness.node.propose_membership(second), Proposed)


def test_concurrent_removals_are_refused() -> None:
    """A partitioned leader cannot remove both followers and then commit alone."""
    network = Network([1, 2, 3])
    network.elect(1)
    network.cut |= {(1, 2), (1, 3)}
    first = network[1].node.propose_membership(_change(MembershipAction.REMOVE, 3))
    second = network[1].node.propose_membership(_change(MembershipAction.REMOVE, 2))
    assert isinstance(first, Proposed)
    assert _reason(second) is RefusalReason.CHANGE_IN_FLIGHT
    network.deliver()
    assert network[1].node.commit_index == 2


def test_change_waits_for_commit_in_term() -> None:
    """A leader must commit in its term before a change (Ongaro's correction to thesis, section 4.1)."""
    harness = single_node([1, 2, 3])
    elect(harness, [1, 2])
    change = _change(MembershipAction.ADD_LEARNER, 4)
    assert _reason(harness.node.propose_membership(change)) is RefusalReason.TERM_NOT_COMMITTED
    acknowledge(harness, 2)
    assert isinstance(harness.node.propose_membership(change), Proposed)


def test_inherited_change_is_in_flight() -> None:
    """A change from an earlier leader blocks new changes until it is applied."""
    entries = [_entry(2, 2, MembershipAction.ADD_LEARNER, 4)]
    harness = single_node([1, 2, 3], entries=entries)
    elect(harness, [1, 2])
    harness.hold_apply = True
    acknowledge(harness, 2)
    assert (
        _reason(harness.node.propose_membership(_change(MembershipAction.REMOVE, 3))) is RefusalReason.CHANGE_IN_FLIGHT
    )


def test_change_takes_effect_when_appended() -> None:
    """A member uses the latest membership in its log, committed or not (thesis, section 4.1)."""
    harness = single_node([1, 2, 3], entries=[_entry(2, 2, MembershipAction.REMOVE, 3)])
    assert harness.node._state.membership.find(3) is None
    assert harness.node.membership.find(3) is not None
    harness.node.campaign()
    assert {message.to for message in harness.process()} == {2}


def test_campaign_uses_unapplied_changes() -> None:
    """An unapplied promotion raises the election quorum to three of four (thesis, section 4.1)."""
    harness = single_node([1, 2, 3], learners=[4], entries=[_entry(2, 2, MembershipAction.PROMOTE, 4)])
    harness.node.campaign()
    harness.process()
    harness.step(MessageKind.PRE_VOTE_RESPONSE, 2, 3)
    assert harness.node.role is Role.PRE_CANDIDATE
    harness.step(MessageKind.PRE_VOTE_RESPONSE, 4, 3)
    assert harness.node.role is Role.CANDIDATE


def test_replaced_change_is_rolled_back() -> None:
    """The previous membership is restored when a change is overwritten (thesis, section 4.1)."""
    harness = single_node([1, 2, 3], entries=[_entry(2, 2, MembershipAction.REMOVE, 3)])
    harness.step(MessageKind.APPEND, 2, 3, index=1, log_term=1, entries=[Entry(2, 3, EntryKind.NO_OP, b"")])
    assert harness.node._state.membership == members([1, 2, 3])


def test_changes_survive_restart() -> None:
    """A restart recovers the membership from the snapshot and the later changes."""
    network = Network([1, 2, 3])
    network.elect(1)
    network[1].node.propose_membership(_change(MembershipAction.ADD_LEARNER, 4))
    network.deliver()
    network.restart(2)
    assert {member.raft_id for member in network[2].node._state.membership.members} == {1, 2, 3, 4}


def test_learners_do_not_count_towards_commit() -> None:
    """Acknowledgements from learners commit nothing (thesis, section 4.2.1)."""
    harness = single_node([1, 2, 3], learners=[4, 5])
    elect(harness, [1, 2])
    acknowledge(harness, 4, 5)
    assert harness.node.commit_index == 1
    acknowledge(harness, 2)
    assert harness.node.commit_index == 2


def test_promotion_requires_catching_up() -> None:
    """A lagging or unresponsive learner cannot be promoted (thesis, section 4.2.1)."""
    harness = single_node([1, 2, 3], learners=[4], promotion_lag_entries=2)
    elect(harness, [1, 2])
    acknowledge(harness, 2)
    promote = _change(MembershipAction.PROMOTE, 4)
    assert _reason(harness.node.propose_membership(promote)) is RefusalReason.LEARNER_BEHIND
    harness.node.propose([b"a"] * 3)
    harness.process()
    acknowledge(harness, 2)
    acknowledge(harness, 4, index=2)
    assert not harness.node.is_caught_up(4)
    acknowledge(harness, 4, index=3)
    assert harness.node.is_caught_up(4)
    assert isinstance(harness.node.propose_membership(promote), Proposed)


@pytest.mark.parametrize(
    ("action", "raft_id", "reason"),
    [
        (MembershipAction.ADD_LEARNER, 2, "it is already a member"),
        (MembershipAction.ADD_LEARNER, 8, "cannot be reused"),
        (MembershipAction.ADD_LEARNER, 0, "positive"),
        (MembershipAction.PROMOTE, 2, "it is already a voter"),
        (MembershipAction.PROMOTE, 9, "it is not a member"),
        (MembershipAction.DEMOTE, 4, "it is not a voter"),
        (MembershipAction.REMOVE, 9, "it is not a member"),
        (MembershipAction.UPDATE_ADDRESS, 9, "it is not a member"),
    ],
)
def test_invalid_change_is_refused(action: MembershipAction, raft_id: int, reason: str) -> None:
    """An invalid change is refused with a reason, and applying it has no effect."""
    before = members([1, 2, 3], [4], [8])
    change = _change(action, raft_id)
    assert reason in (before.refusal_reason(change) or "")
    assert before.after(change) is before


@pytest.mark.parametrize("action", [MembershipAction.REMOVE, MembershipAction.DEMOTE])
def test_the_last_voter_stays(action: MembershipAction) -> None:
    """The last voter cannot be removed or demoted."""
    assert members([1], [2]).refusal_reason(_change(action, 1)) == "it is the only voter"


def test_membership_actions() -> None:
    """Adding, promoting, demoting and removing produce the expected membership."""
    group = members([1, 2])
    group = group.after(_change(MembershipAction.ADD_LEARNER, 3))
    assert [member.raft_id for member in group.voters] == [1, 2]
    group = group.after(_change(MembershipAction.PROMOTE, 3))
    assert [member.raft_id for member in group.voters] == [1, 2, 3]
    group = group.after(_change(MembershipAction.DEMOTE, 1))
    assert [member.raft_id for member in group.voters] == [2, 3]
    group = group.after(_change(MembershipAction.REMOVE, 2))
    assert (sorted(member.raft_id for member in group.members), group.removed_ids) == ([1, 3], {2})
    assert decode_membership(encode_membership(group)).removed_ids == {2}


def test_change_that_loses_quorum_is_refused() -> None:
    """With one of three voters down, a healthy voter cannot be removed or demoted."""
    harness = _leader()
    for _ in range(11):
        harness.node.tick()
        harness.step(MessageKind.HEARTBEAT_RESPONSE, 2, 2)
    for action in (MembershipAction.REMOVE, MembershipAction.DEMOTE):
        assert _reason(harness.node.propose_membership(_change(action, 2))) is RefusalReason.QUORUM_AT_RISK
    assert isinstance(harness.node.propose_membership(_change(MembershipAction.REMOVE, 3)), Proposed)


def test_removed_leader_steps_down_after_commit() -> None:
    """A leader commits its removal without counting itself, then steps down (thesis, section 4.2.2)."""
    harness = _leader()
    harness.node.propose_membership(_change(MembershipAction.REMOVE, 1))
    harness.process()
    acknowledge(harness, 2)
    assert (harness.node.role, harness.node.commit_index) == (Role.LEADER, 2)
    sent = acknowledge(harness, 3)
    assert (harness.node.role, harness.node.removed) == (Role.FOLLOWER, True)
    assert MessageKind.TIMEOUT_NOW in {message.kind for message in sent}


def test_removed_leader_transfers_leadership() -> None:
    """A removed leader is replaced without waiting for an election timeout."""
    network = Network([1, 2, 3], lazy_commit=True)
    network.elect(1)
    network[1].node.propose_membership(_change(MembershipAction.REMOVE, 1))
    network.deliver()
    assert network.leader() in {2, 3}


def test_voter_campaigns_until_demotion_commits() -> None:
    """A voter may campaign while its demotion is uncommitted (thesis, section 4.2.2)."""
    harness = single_node([1, 2, 3], entries=[_entry(2, 2, MembershipAction.DEMOTE, 1)])
    harness.node.campaign()
    assert {message.to for message in harness.process()} == {2, 3}


def test_removed_member_is_notified() -> None:
    """Every message from a removed member gets only a REMOVED response."""
    harness = NodeHarness(Disk(snapshot=SnapshotMeta(1, 1, members([1, 2], removed=[3]))), 1)
    for kind in (MessageKind.VOTE, MessageKind.APPEND, MessageKind.HEARTBEAT):
        (response,) = harness.step(kind, 3, 9, index=9, log_term=9)
        assert (response.kind, response.to) == (MessageKind.REMOVED, 3)
    assert harness.node.term == 1


def test_removed_member_never_campaigns() -> None:
    """A removed member reports its removal to the driver and stops campaigning."""
    harness = single_node([1, 2, 3])
    harness.step(MessageKind.REMOVED, 2, 1)
    for _ in range(50):
        harness.node.tick()
    assert harness.process() == []
    assert harness.node.removed


def test_member_learns_of_removal_from_log() -> None:
    """A member that applies its own removal marks itself as removed."""
    harness = single_node([1, 2, 3])
    harness.step(
        MessageKind.APPEND, 2, 2, index=1, log_term=1, entries=[_entry(2, 2, MembershipAction.REMOVE, 1)], commit=2
    )
    assert harness.node.removed


def test_leader_stops_replicating_to_removed_member() -> None:
    """Once a removal is committed, the member only receives the notification."""
    harness = _leader()
    harness.node.propose_membership(_change(MembershipAction.REMOVE, 3))
    harness.process()
    reported = [message.kind for message in acknowledge(harness, 2) if message.to == 3]
    assert MessageKind.REMOVED in reported
    harness.node.propose([b"a"])
    harness.node.tick()
    assert {message.to for message in harness.process()} == {2}


def test_quorum_shrinks_after_removal() -> None:
    """The remaining voters commit entries that were waiting for a removed one."""
    harness = _leader(2)
    harness.node.propose([b"a"])
    harness.process()
    assert harness.node.commit_index == 2
    for _ in range(5):
        harness.node.tick()
    harness.node.propose_membership(_change(MembershipAction.REMOVE, 2))
    harness.process()
    assert harness.node.commit_index == 4


def test_joiner_receives_bootstrap_snapshot() -> None:
    """A joining member learns the initial membership from the bootstrap snapshot."""
    network = Network([1])
    network.elect(1)
    network.start(2)
    kinds: list[MessageKind] = []
    network.on_message = lambda message: kinds.append(message.kind) if message.to == 2 else None
    network[1].node.propose_membership(_change(MembershipAction.ADD_LEARNER, 2))
    network.deliver()
    assert MessageKind.SNAPSHOT in kinds
    assert network[2].node.membership.find(1) is not None
    assert network[2].disk.snapshot == bootstrap_snapshot([1])


def test_address_change_keeps_voters() -> None:
    """An address change does not affect who votes."""
    harness = _leader()
    change = MembershipChange(MembershipAction.UPDATE_ADDRESS, member(2).__class__(2, "node-2", "10.9.9.9:1"))
    assert isinstance(harness.node.propose_membership(change), Proposed)
    harness.process()
    acknowledge(harness, 2)
    found = harness.node.membership.find(2)
    assert found is not None
    assert found.address == "10.9.9.9:1"
    assert len(harness.node.membership.voters) == 3
