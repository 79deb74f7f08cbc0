"""Quorum arithmetic and its messages."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from orch_consensus.quorum import MemberStatus, Quorum
from orch_etcd.quorum import EtcdQuorum
from orch_raft.quorum import MajorityQuorum

RAFT, ETCD = MajorityQuorum(), EtcdQuorum()
both_datastores = pytest.mark.parametrize("rules", [RAFT, ETCD], ids=["embedded", "etcd"])
_MANAGERS = st.lists(st.tuples(st.booleans(), st.booleans()), min_size=1, max_size=9).map(
    lambda items: [
        MemberStatus(number, votes=votes, reachable=reachable) for number, (votes, reachable) in enumerate(items)
    ]
)


@pytest.mark.parametrize(("voters", "needed"), [(1, 1), (2, 2), (3, 2), (4, 3), (5, 3), (7, 4)])
def test_a_quorum_is_more_than_half(voters: int, needed: int) -> None:
    """A quorum is a strict majority of the voters."""
    assert RAFT.needed(voters) == needed


@both_datastores
@given(_MANAGERS)
def test_failure_tolerance_is_exact(rules: Quorum, managers: list[MemberStatus]) -> None:
    """Quorum survives the tolerated number of failures, but not one more."""
    voters = [manager for manager in managers if manager.votes]
    reachable = sum(voter.reachable for voter in voters)
    lost = rules.failure_tolerance(managers)
    if not voters or reachable < rules.needed(len(voters)):
        assert lost == 0
    else:
        assert reachable - lost >= rules.needed(len(voters))
        assert reachable - lost - 1 < rules.needed(len(voters))


@both_datastores
@given(_MANAGERS, st.integers(min_value=0, max_value=8))
def test_allowed_removal_preserves_quorum(rules: Quorum, managers: list[MemberStatus], leaving: int) -> None:
    """An allowed removal leaves enough reachable managers. A learner can always be removed."""
    refused = rules.removal_problem(managers, leaving)
    remaining = [manager for manager in managers if manager.votes and manager.raft_id != leaving]
    votes = any(manager.votes for manager in managers if manager.raft_id == leaving)
    if not votes:
        assert not refused
    else:
        enough = bool(remaining) and sum(item.reachable for item in remaining) >= rules.needed(len(remaining))
        assert bool(refused) is not enough


def test_unreachable_manager_of_two_can_be_removed() -> None:
    """The remaining manager forms a quorum on its own."""
    assert not RAFT.removal_problem([MemberStatus(1), MemberStatus(2, reachable=False)], 2)


@both_datastores
def test_the_last_manager_stays(rules: Quorum) -> None:
    """The last manager cannot be removed, and the message explains why."""
    assert rules.removal_problem([MemberStatus(1)], 1) == "it is the last manager"


def test_even_and_large_counts_cause_warnings() -> None:
    """Only odd manager counts up to seven produce no warning."""
    assert [count for count in range(1, 10) if not RAFT.size_warning(count)] == [1, 3, 5, 7]
    assert (
        RAFT.size_warning(4)
        == "4 managers tolerate the loss of 1, as 3 would; an odd number is better: add one, or demote one"
    )
    assert "the loss of none, as 1 would" in RAFT.size_warning(2)


def test_one_living_manager_is_enough_on_etcd() -> None:
    """Any number of managers will do, all but one may fail, and the only living one stays."""
    assert not any(ETCD.size_warning(count) for count in range(1, 10))
    assert ETCD.failure_tolerance([MemberStatus(number) for number in range(4)]) == 3
    managers = [MemberStatus(1), MemberStatus(2, reachable=False), MemberStatus(3, reachable=False)]
    assert not ETCD.removal_problem(managers, 2)
    assert ETCD.removal_problem(managers, 1) == "no other manager can be reached"
