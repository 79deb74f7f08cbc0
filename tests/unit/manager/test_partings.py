"""Tasks leave the balancers of all nodes before they are stopped."""

from __future__ import annotations

from orch_manager.dispatcher.draining import DrainTracker


def test_a_task_may_be_stopped_when_the_last_node_has_confirmed() -> None:
    """Its own node hears of it once, whatever else the others confirm."""
    drains = DrainTracker()
    assert not drains.start("t", "a", ["a", "b"])
    assert drains.mark_sent("a", 4)
    assert not drains.mark_sent("a", 5)
    assert drains.confirmed("a", 3) == {}
    assert drains.confirmed("a", 5) == {}
    assert drains.confirmed("b", 9) == {}, "b has not been told yet"
    assert drains.mark_sent("b", 10)
    assert drains.confirmed("b", 10) == {"a": ["t"]}
    assert drains.confirmed("b", 11) == {}


def test_a_task_that_no_node_balances_may_be_stopped_at_once() -> None:
    """There is nobody to wait for."""
    assert DrainTracker().start("t", "a", [])


def test_nobody_answers_for_a_node_that_was_lost() -> None:
    """A task that waits for it is never declared free; others are."""
    drains = DrainTracker()
    drains.start("t", "a", ["a", "b"])
    drains.mark_sent("a", 1)
    drains.drop_node("b")
    drains.start("u", "a", ["a"])
    drains.mark_sent("a", 2)
    assert drains.confirmed("a", 2) == {"a": ["u"]}
