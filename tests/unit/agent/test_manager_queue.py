"""The order in which an agent tries managers."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from orch_agent.session.managers import MAX_MANAGERS, ManagerQueue

ADDRESSES = st.lists(st.sampled_from([f"10.0.0.{number}:2377" for number in range(1, 8)]), min_size=1, max_size=7)


def test_the_leader_is_tried_first_and_forgotten_when_it_fails() -> None:
    """The reported leader is tried next. After it fails, the other managers come first."""
    line = ManagerQueue(["a:1", "b:1", "c:1"])
    line.set_leader("b:1")
    assert line.next() == "b:1"
    line.mark_failed("b:1")
    assert [line.next()] == ["a:1"]
    line.mark_failed("a:1")
    assert line.next() == "c:1"
    line.mark_failed("c:1")
    assert line.next() == "b:1"


def test_unknown_leader_is_added() -> None:
    """A reported leader is tried even if the node did not know it before."""
    line = ManagerQueue(["a:1"])
    line.set_leader("new:1")
    assert line.next() == "new:1"
    assert line.addresses == ("a:1", "new:1")


@given(known=ADDRESSES, told=ADDRESSES, failures=st.lists(st.integers(0, 6)))
def test_every_known_manager_is_tried_in_a_round(known: list[str], told: list[str], failures: list[int]) -> None:
    """From any state, a full round of failures tries each manager exactly once."""
    line = ManagerQueue(known)
    for number in failures:
        line.mark_failed(f"10.0.0.{number}:2377")
    line.update(told)
    assert set(line.addresses) == set(told)
    tried = []
    for _ in line.addresses:
        tried.append(line.next())
        line.mark_failed(tried[-1])
    assert sorted(tried) == list(line.addresses)


def test_manager_list_is_limited() -> None:
    """A list of thousands of managers cannot exhaust the node's memory."""
    line = ManagerQueue(["a:1"])
    line.update(f"10.0.{number // 250}.{number % 250}:1" for number in range(5000))
    assert len(line.addresses) == MAX_MANAGERS
