"""Tasks leave the balancers of all nodes before they are stopped."""

from orch_manager.dispatcher.connection_draining import DrainTracker


def test_task_may_stop_after_last_confirmation() -> None:
    """The tasks of a round are released exactly once, regardless of later confirmations."""
    drains = DrainTracker()
    assert drains.start(["t", "u"], {"a", "b"}) == {"a", "b"}
    assert drains.mark_sent("a", 4)
    assert not drains.mark_sent("a", 5)
    assert drains.confirmed("a", 3) == []
    assert drains.confirmed("a", 5) == []
    assert drains.confirmed("b", 9) == [], "nothing was sent to b yet"
    assert drains.mark_sent("b", 10)
    drains.start(["v"], {"b"})
    assert drains.confirmed("b", 10) == ["t", "u"]
    assert drains.confirmed("b", 11) == []


def test_a_detached_node_confirms_in_its_next_session() -> None:
    """What its earlier session was asked does not count. Tasks that it does not balance are unaffected."""
    drains = DrainTracker()
    drains.start(["t"], {"b"})
    drains.mark_sent("b", 7)
    drains.start(["u"], {"a"})
    drains.mark_sent("a", 2)
    assert drains.confirmed("a", 2) == ["u"]
    drains.session_started("b")
    assert drains.mark_sent("b", 1)
    assert drains.confirmed("b", 1) == ["t"]


def test_an_unsynced_node_holds_up_every_task() -> None:
    """That ends when it has confirmed what it follows, or is down."""
    drains = DrainTracker()
    drains.mark_unsynced(["a", "b"])
    assert drains.start(["t"], set()) == {"a", "b"}
    assert drains.mark_sent("a", 1)
    assert drains.confirmed("a", 1) == []
    assert drains.node_gone("b") == ["t"]
    assert drains.start(["u"], set()) == set()


def test_only_the_latest_removal_of_a_task_counts() -> None:
    """A task that was unhealthy, recovered and now stops is not released by the confirmation of its first removal."""
    drains = DrainTracker()
    drains.start(["t", "u"], {"slow"})
    drains.mark_sent("slow", 1)
    drains.start(["t"], {"slow"})
    assert drains.confirmed("slow", 1) == ["u"]
    drains.mark_sent("slow", 2)
    drains.cancel("t")
    assert drains.confirmed("slow", 2) == []
