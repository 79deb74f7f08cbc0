"""Membership change rules: thesis, chapter 4."""

import pytest

from orch_raft.core.messages import MessageKind
from orch_raft.core.ready import Proposed, RefusalReason, Refused
from orch_raft.engine import MembershipAction, MembershipChange, Role
from orch_raft.errors import ApplyFailed
from orch_raft.log.records import Entry, EntryKind
from orch_raft.membership import Membership, SnapshotMeta, decode_change, encode_change
from unit.raft.core.lab import Bench, Disk, Lab, acknowledge, elect, founding, lone, member, members


def _change(action: MembershipAction, raft_id: int) -> MembershipChange:
    return MembershipChange(action, member(raft_id))


def _entry(index: int, term: int, action: MembershipAction, raft_id: int) -> Entry:
    return Entry(index, term, EntryKind.MEMBERSHIP, encode_change(_change(action, raft_id)))


def _reason(answer: Proposed | Refused) -> RefusalReason | None:
    return answer.reason if isinstance(answer, Refused) else None


def _leader(voters: int = 3, **bounds: int) -> Bench:
    bench = lone(range(1, voters + 1), **bounds)
    elect(bench, range(1, voters // 2 + 2))
    acknowledge(bench, *range(2, voters + 1))
    return bench


@pytest.mark.parametrize("action", list(MembershipAction))
def test_change_round_trip(action: MembershipAction) -> None:
    """A membership change is unchanged after encoding and decoding."""
    change = _change(action, 77)
    assert decode_change(encode_change(change)) == change


def test_unknown_change_is_fatal() -> None:
    """A member stops if it cannot decode a membership change."""
    bench = lone([1, 2, 3])
    unknown = Entry(2, 2, EntryKind.MEMBERSHIP, b"\x08\x63")
    with pytest.raises(ApplyFailed, match="newer version"):
        bench.step(MessageKind.APPEND, 2, 2, index=1, log_term=1, entries=[unknown])


def test_one_change_at_a_time() -> None:
    """A second change is refused until the first is committed and applied (thesis, section 4.1)."""
    bench = _leader()
    assert isinstance(bench.node.propose_membership(_change(MembershipAction.ADD_LEARNER, 4)), Proposed)
    second = _change(MembershipAction.ADD_LEARNER, 5)
    assert _reason(bench.node.propose_membership(second)) is RefusalReason.CHANGE_IN_FLIGHT
    bench.turn()
    bench.hold_apply = True
    acknowledge(bench, 2)
    assert _reason(bench.node.propose_membership(second)) is RefusalReason.CHANGE_IN_FLIGHT
    bench.apply()
    assert isinstance(bench.node.propose_membership(second), Proposed)


def test_concurrent_removals_are_refused() -> None:
    """A partitioned leader cannot remove both followers and then commit alone."""
    lab = Lab([1, 2, 3])
    lab.elect(1)
    lab.cut |= {(1, 2), (1, 3)}
    first = lab[1].node.propose_membership(_change(MembershipAction.REMOVE, 3))
    second = lab[1].node.propose_membership(_change(MembershipAction.REMOVE, 2))
    assert isinstance(first, Proposed)
    assert _reason(second) is RefusalReason.CHANGE_IN_FLIGHT
    lab.deliver()
    assert lab[1].node.commit_index == 2


def test_change_waits_for_commit_in_term() -> None:
    """A leader must commit in its term before a change (Ongaro's correction to thesis, section 4.1)."""
    bench = lone([1, 2, 3])
    elect(bench, [1, 2])
    change = _change(MembershipAction.ADD_LEARNER, 4)
    assert _reason(bench.node.propose_membership(change)) is RefusalReason.TERM_NOT_COMMITTED
    acknowledge(bench, 2)
    assert isinstance(bench.node.propose_membership(change), Proposed)


def test_inherited_change_is_in_flight() -> None:
    """A change from an earlier leader blocks new changes until it is applied."""
    entries = [_entry(2, 2, MembershipAction.ADD_LEARNER, 4)]
    bench = lone([1, 2, 3], entries=entries)
    elect(bench, [1, 2])
    bench.hold_apply = True
    acknowledge(bench, 2)
    assert _reason(bench.node.propose_membership(_change(MembershipAction.REMOVE, 3))) is RefusalReason.CHANGE_IN_FLIGHT


def test_change_takes_effect_when_appended() -> None:
    """A member uses the latest membership in its log, committed or not (thesis, section 4.1)."""
    bench = lone([1, 2, 3], entries=[_entry(2, 2, MembershipAction.REMOVE, 3)])
    assert bench.node.membership_in_force.find(3) is None
    assert bench.node.membership.find(3) is not None
    bench.node.campaign()
    assert {message.to for message in bench.turn()} == {2}


def test_campaign_uses_unapplied_changes() -> None:
    """An unapplied promotion raises the election quorum to three of four (thesis, section 4.1)."""
    bench = lone([1, 2, 3], learners=[4], entries=[_entry(2, 2, MembershipAction.PROMOTE, 4)])
    bench.node.campaign()
    bench.turn()
    bench.step(MessageKind.PRE_VOTE_ANSWER, 2, 3)
    assert bench.node.role is Role.PRE_CANDIDATE
    bench.step(MessageKind.PRE_VOTE_ANSWER, 4, 3)
    assert bench.node.role is Role.CANDIDATE


def test_replaced_change_is_rolled_back() -> None:
    """The previous membership is restored when a change is overwritten (thesis, section 4.1)."""
    bench = lone([1, 2, 3], entries=[_entry(2, 2, MembershipAction.REMOVE, 3)])
    bench.step(MessageKind.APPEND, 2, 3, index=1, log_term=1, entries=[Entry(2, 3, EntryKind.NEW_TERM, b"")])
    assert bench.node.membership_in_force == members([1, 2, 3])


def test_changes_survive_restart() -> None:
    """A restart recovers the membership from the snapshot and the later changes."""
    lab = Lab([1, 2, 3])
    lab.elect(1)
    lab[1].node.propose_membership(_change(MembershipAction.ADD_LEARNER, 4))
    lab.deliver()
    lab.restart(2)
    assert {each.raft_id for each in lab[2].node.membership_in_force.members} == {1, 2, 3, 4}


def test_learners_do_not_count_towards_commit() -> None:
    """Acknowledgements from learners commit nothing (thesis, section 4.2.1)."""
    bench = lone([1, 2, 3], learners=[4, 5])
    elect(bench, [1, 2])
    acknowledge(bench, 4, 5)
    assert bench.node.commit_index == 1
    acknowledge(bench, 2)
    assert bench.node.commit_index == 2


def test_promotion_requires_catching_up() -> None:
    """A lagging or unresponsive learner cannot be promoted (thesis, section 4.2.1)."""
    bench = lone([1, 2, 3], learners=[4], promotion_lag_entries=2)
    elect(bench, [1, 2])
    acknowledge(bench, 2)
    promote = _change(MembershipAction.PROMOTE, 4)
    assert _reason(bench.node.propose_membership(promote)) is RefusalReason.LEARNER_BEHIND
    bench.node.propose([b"a"] * 3)
    bench.turn()
    acknowledge(bench, 2)
    acknowledge(bench, 4, index=2)
    assert not bench.node.is_caught_up(4)
    acknowledge(bench, 4, index=3)
    assert bench.node.is_caught_up(4)
    assert isinstance(bench.node.propose_membership(promote), Proposed)


@pytest.mark.parametrize(
    ("action", "raft_id", "says"),
    [
        (MembershipAction.ADD_LEARNER, 2, "it is a member already"),
        (MembershipAction.ADD_LEARNER, 8, "never used again"),
        (MembershipAction.ADD_LEARNER, 0, "positive"),
        (MembershipAction.PROMOTE, 2, "it votes already"),
        (MembershipAction.PROMOTE, 9, "it is no member"),
        (MembershipAction.DEMOTE, 4, "it does not vote"),
        (MembershipAction.REMOVE, 9, "it is no member"),
        (MembershipAction.UPDATE_ADDRESS, 9, "it is no member"),
    ],
)
def test_invalid_change_is_refused(action: MembershipAction, raft_id: int, says: str) -> None:
    """An invalid change is refused with a reason, and applying it has no effect."""
    before = members([1, 2, 3], [4], [8])
    change = _change(action, raft_id)
    assert says in (before.refusal(change) or "")
    assert before.after(change) is before


@pytest.mark.parametrize("action", [MembershipAction.REMOVE, MembershipAction.DEMOTE])
def test_the_last_voter_stays(action: MembershipAction) -> None:
    """The last voter cannot be removed or demoted."""
    assert members([1], [2]).refusal(_change(action, 1)) == "it is the only one that votes"


def test_membership_actions() -> None:
    """Adding, promoting, demoting and removing produce the expected membership."""
    group = members([1, 2])
    group = group.after(_change(MembershipAction.ADD_LEARNER, 3))
    assert [each.raft_id for each in group.voters] == [1, 2]
    group = group.after(_change(MembershipAction.PROMOTE, 3))
    assert [each.raft_id for each in group.voters] == [1, 2, 3]
    group = group.after(_change(MembershipAction.DEMOTE, 1))
    assert [each.raft_id for each in group.voters] == [2, 3]
    group = group.after(_change(MembershipAction.REMOVE, 2))
    assert (sorted(each.raft_id for each in group.members), group.removed_ids) == ([1, 3], {2})
    assert Membership.from_bytes(group.to_bytes()).removed_ids == {2}


def test_change_that_loses_quorum_is_refused() -> None:
    """With one of three voters down, a healthy voter cannot be removed or demoted."""
    bench = _leader()
    for _ in range(11):
        bench.node.tick()
        bench.step(MessageKind.HEARTBEAT_ANSWER, 2, 2)
    for action in (MembershipAction.REMOVE, MembershipAction.DEMOTE):
        assert _reason(bench.node.propose_membership(_change(action, 2))) is RefusalReason.QUORUM_AT_RISK
    assert isinstance(bench.node.propose_membership(_change(MembershipAction.REMOVE, 3)), Proposed)


def test_removed_leader_steps_down_after_commit() -> None:
    """A leader commits its removal without counting itself, then steps down (thesis, section 4.2.2)."""
    bench = _leader()
    bench.node.propose_membership(_change(MembershipAction.REMOVE, 1))
    bench.turn()
    acknowledge(bench, 2)
    assert (bench.node.role, bench.node.commit_index) == (Role.LEADER, 2)
    left = acknowledge(bench, 3)
    assert (bench.node.role, bench.node.removed) == (Role.FOLLOWER, True)
    assert MessageKind.TIMEOUT_NOW in {message.kind for message in left}


def test_removed_leader_transfers_leadership() -> None:
    """A removed leader is replaced without waiting for an election timeout."""
    lab = Lab([1, 2, 3], lazy_commit=True)
    lab.elect(1)
    lab[1].node.propose_membership(_change(MembershipAction.REMOVE, 1))
    lab.deliver()
    assert lab.leader() in {2, 3}


def test_voter_campaigns_until_demotion_commits() -> None:
    """A voter may campaign while its demotion is uncommitted (thesis, section 4.2.2)."""
    bench = lone([1, 2, 3], entries=[_entry(2, 2, MembershipAction.DEMOTE, 1)])
    bench.node.campaign()
    assert {message.to for message in bench.turn()} == {2, 3}


def test_removed_member_is_notified() -> None:
    """Every message from a removed member gets only a REMOVED response."""
    bench = Bench(Disk(snapshot=SnapshotMeta(1, 1, members([1, 2], removed=[3]))), 1)
    for kind in (MessageKind.VOTE, MessageKind.APPEND, MessageKind.HEARTBEAT):
        (answer,) = bench.step(kind, 3, 9, index=9, log_term=9)
        assert (answer.kind, answer.to) == (MessageKind.REMOVED, 3)
    assert bench.node.term == 1


def test_removed_member_never_campaigns() -> None:
    """A removed member reports its removal to the driver and stops campaigning."""
    bench = lone([1, 2, 3])
    bench.step(MessageKind.REMOVED, 2, 1)
    for _ in range(50):
        bench.node.tick()
    assert bench.turn() == []
    assert bench.node.removed


def test_member_learns_of_removal_from_log() -> None:
    """A member that applies its own removal marks itself as removed."""
    bench = lone([1, 2, 3])
    bench.step(
        MessageKind.APPEND, 2, 2, index=1, log_term=1, entries=[_entry(2, 2, MembershipAction.REMOVE, 1)], commit=2
    )
    assert bench.node.removed


def test_leader_stops_replicating_to_removed_member() -> None:
    """Once a removal is committed, the member only receives the notification."""
    bench = _leader()
    bench.node.propose_membership(_change(MembershipAction.REMOVE, 3))
    bench.turn()
    told = [message.kind for message in acknowledge(bench, 2) if message.to == 3]
    assert MessageKind.REMOVED in told
    bench.node.propose([b"a"])
    bench.node.tick()
    assert {message.to for message in bench.turn()} == {2}


def test_quorum_shrinks_after_removal() -> None:
    """The remaining voters commit entries that were waiting for a removed one."""
    bench = _leader(2)
    bench.node.propose([b"a"])
    bench.turn()
    assert bench.node.commit_index == 2
    for _ in range(5):
        bench.node.tick()
    bench.node.propose_membership(_change(MembershipAction.REMOVE, 2))
    bench.turn()
    assert bench.node.commit_index == 4


def test_joiner_receives_bootstrap_snapshot() -> None:
    """A joining member learns the initial membership from the bootstrap snapshot."""
    lab = Lab([1])
    lab.elect(1)
    lab.start(2)
    kinds: list[MessageKind] = []
    lab.on_message = lambda message: kinds.append(message.kind) if message.to == 2 else None
    lab[1].node.propose_membership(_change(MembershipAction.ADD_LEARNER, 2))
    lab.deliver()
    assert MessageKind.SNAPSHOT in kinds
    assert lab[2].node.membership.find(1) is not None
    assert lab[2].disk.snapshot == founding([1])


def test_address_change_keeps_voters() -> None:
    """An address change does not affect who votes."""
    bench = _leader()
    change = MembershipChange(MembershipAction.UPDATE_ADDRESS, member(2).__class__(2, "node-2", "10.9.9.9:1"))
    assert isinstance(bench.node.propose_membership(change), Proposed)
    bench.turn()
    acknowledge(bench, 2)
    found = bench.node.membership.find(2)
    assert found is not None
    assert found.address == "10.9.9.9:1"
    assert len(bench.node.membership.voters) == 3
