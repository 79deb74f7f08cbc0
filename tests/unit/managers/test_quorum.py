"""Quorum arithmetic and its messages."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from orch_manager.members.quorum import MemberStatus, failure_tolerance, quorum, removal_problem, size_warning

_MANAGERS = st.lists(st.tuples(st.booleans(), st.booleans()), min_size=1, max_size=9).map(
    lambda items: [
        MemberStatus(number, votes=votes, reachable=reachable) for number, (votes, reachable) in enumerate(items)
    ]
)


@pytest.mark.parametrize(("voters", "needed"), [(1, 1), (2, 2), (3, 2), (4, 3), (5, 3), (7, 4)])
def test_a_quorum_is_more_than_half(voters: int, needed: int) -> None:
    """A quorum is a strict majority of the voters."""
    assert quorum(voters) == needed


@given(_MANAGERS)
def test_failure_tolerance_is_exact(managers: list[MemberStatus]) -> None:
    """Quorum survives the tolerated number of failures, but not one more."""
    voters = [manager for manager in managers if manager.votes]
    reachable = sum(voter.reachable for voter in voters)
    lost = failure_tolerance(managers)
    if not voters or reachable < quorum(len(voters)):
        assert lost == 0
    else:
        assert reachable - lost >= quorum(len(voters))
        assert reachable - lost - 1 < quorum(len(voters))


@given(_MANAGERS, st.integers(min_value=0, max_value=8))
def test_allowed_removal_preserves_quorum(managers: list[MemberStatus], leaving: int) -> None:
    """An allowed removal leaves a reachable majority. A learner can always be removed."""
    refused = removal_problem(managers, leaving)
    remaining = [manager for manager in managers if manager.votes and manager.raft_id != leaving]
    votes = any(manager.votes for manager in managers if manager.raft_id == leaving)
    if not votes:
        assert not refused
    else:
        enough = bool(remaining) and sum(item.reachable for item in remaining) >= quorum(len(remaining))
        assert bool(refused) is not enough


def test_unreachable_manager_of_two_can_be_removed() -> None:
    """The remaining manager forms a quorum on its own."""
    assert not removal_problem([MemberStatus(1), MemberStatus(2, reachable=False)], 2)


def test_the_last_manager_stays() -> None:
    """The last manager cannot be removed, and the message explains why."""
    assert removal_problem([MemberStatus(1)], 1) == "it is the last manager"


def test_even_and_large_counts_cause_warnings() -> None:
    """Only odd manager counts up to seven produce no warning."""
    assert [count for count in range(1, 10) if not size_warning(count)] == [1, 3, 5, 7]
    assert (
        size_warning(4)
        == "4 managers tolerate the loss of 1, as 3 would; an odd number is better: add one, or demote one"
    )
    assert "the loss of none, as 1 would" in size_warning(2)
