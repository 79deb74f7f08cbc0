"""The order in which an agent tries managers."""

from hypothesis import given
from hypothesis import strategies as st

from orch_agent.session.managers import MAX_MANAGERS, ManagerQueue

ADDRESSES = st.lists(st.sampled_from([f"10.0.0.{number}:2377" for number in range(1, 8)]), min_size=1, max_size=7)


def test_the_leader_is_tried_first_and_forgotten_when_it_fails() -> None:
    """The reported leader is tried next. After it fails, the other managers come first."""
    queue = ManagerQueue(["a:1", "b:1", "c:1"])
    queue.set_leader("b:1")
    assert queue.next() == "b:1"
    queue.mark_failed("b:1")
    assert [queue.next()] == ["a:1"]
    queue.mark_failed("a:1")
    assert queue.next() == "c:1"
    queue.mark_failed("c:1")
    assert queue.next() == "b:1"


def test_unknown_leader_is_added() -> None:
    """A reported leader is tried even if the node did not know it before."""
    queue = ManagerQueue(["a:1"])
    queue.set_leader("new:1")
    assert queue.next() == "new:1"
    assert queue.addresses == ("a:1", "new:1")


@given(known=ADDRESSES, reported=ADDRESSES, failures=st.lists(st.integers(0, 6)))
def test_every_known_manager_is_tried_in_a_round(known: list[str], reported: list[str], failures: list[int]) -> None:
    """From any state, a full round of failures tries each manager exactly once."""
    queue = ManagerQueue(known)
    for number in failures:
        queue.mark_failed(f"10.0.0.{number}:2377")
    queue.update(reported)
    assert set(queue.addresses) == set(reported)
    tried = []
    for _ in queue.addresses:
        tried.append(queue.next())
        queue.mark_failed(tried[-1])
    assert sorted(tried) == list(queue.addresses)


def test_manager_list_is_limited() -> None:
    """A list of thousands of managers cannot exhaust the node's memory."""
    queue = ManagerQueue(["a:1"])
    queue.update(f"10.0.{number // 250}.{number % 250}:1" for number in range(5000))
    assert len(queue.addresses) == MAX_MANAGERS
