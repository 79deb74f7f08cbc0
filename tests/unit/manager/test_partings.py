"""Tasks leave the balancers of all nodes before they are stopped."""

from __future__ import annotations

from orch_manager.dispatcher.draining import Partings


def test_a_task_may_be_stopped_when_the_last_node_has_confirmed() -> None:
    """Its own node hears of it once, whatever else the others confirm."""
    partings = Partings()
    assert not partings.begin("t", "a", ["a", "b"])
    assert partings.told("a", 4)
    assert not partings.told("a", 5)
    assert partings.confirmed("a", 3) == {}
    assert partings.confirmed("a", 5) == {}
    assert partings.confirmed("b", 9) == {}, "b has not been told yet"
    assert partings.told("b", 10)
    assert partings.confirmed("b", 10) == {"a": ["t"]}
    assert partings.confirmed("b", 11) == {}


def test_a_task_that_no_node_balances_may_be_stopped_at_once() -> None:
    """There is nobody to wait for."""
    assert Partings().begin("t", "a", [])


def test_nobody_answers_for_a_node_that_was_lost() -> None:
    """A task that waits for it is never declared free; others are."""
    partings = Partings()
    partings.begin("t", "a", ["a", "b"])
    partings.told("a", 1)
    partings.lost("b")
    partings.begin("u", "a", ["a"])
    partings.told("a", 2)
    assert partings.confirmed("a", 2) == {"a": ["u"]}
