"""Detecting unresponsive nodes."""

from __future__ import annotations

from orch_agent.network.peer_health import MAX_MISSES, PeerLiveness

BOTH = ("192.0.2.1", "192.0.2.2")


def test_consecutive_misses_mark_a_node_unresponsive() -> None:
    """One lost round is tolerated, and one reply clears the state."""
    answers = PeerLiveness()
    assert answers.record_round(BOTH, BOTH) == frozenset()
    for _ in range(MAX_MISSES - 1):
        assert answers.record_round(BOTH, BOTH[:1]) == frozenset()
    assert answers.record_round(BOTH, BOTH[:1]) == {BOTH[1]}
    assert answers.record_round(BOTH, BOTH) == frozenset()


def test_node_that_never_replied_is_ignored() -> None:
    """A firewall may block pings. A node that is no longer a peer is forgotten."""
    answers = PeerLiveness()
    for _ in range(MAX_MISSES + 1):
        assert answers.record_round(BOTH, BOTH[:1]) == frozenset()
    answers.record_round(BOTH[1:], ())
    for _ in range(MAX_MISSES + 1):
        assert answers.record_round(BOTH, ()) == frozenset()
