"""Tasks leave the balancers of all nodes before they are stopped."""

from __future__ import annotations

from orch_manager.dispatcher.connection_draining import DrainTracker


def test_task_may_stop_after_last_confirmation() -> None:
    """The task's node is notified exactly once, regardless of later confirmations."""
    drains = DrainTracker()
    assert not drains.start("t", "a", ["a", "b"])
    assert drains.mark_sent("a", 4)
    assert not drains.mark_sent("a", 5)
    assert drains.confirmed("a", 3) == {}
    assert drains.confirmed("a", 5) == {}
    assert drains.confirmed("b", 9) == {}, "nothing was sent to b yet"
    assert drains.mark_sent("b", 10)
    assert drains.confirmed("b", 10) == {"a": ["t"]}
    assert drains.confirmed("b", 11) == {}


def test_unbalanced_task_may_stop_immediately() -> None:
    """A task that is in no load balancer needs no confirmation."""
    assert DrainTracker().start("t", "a", [])


def test_lost_node_never_confirms() -> None:
    """Tasks that wait for a lost node are never reported as drained. Other tasks are unaffected."""
    drains = DrainTracker()
    drains.start("t", "a", ["a", "b"])
    drains.mark_sent("a", 1)
    drains.drop_node("b")
    drains.start("u", "a", ["a"])
    drains.mark_sent("a", 2)
    assert drains.confirmed("a", 2) == {"a": ["u"]}
