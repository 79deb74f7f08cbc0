"""Nodes that stop answering."""

from __future__ import annotations

from orch_agent.network.peer_health import MISSES, Answers

BOTH = ("192.0.2.1", "192.0.2.2")


def test_a_node_is_silent_when_it_misses_some_in_a_row() -> None:
    """One lost round is nothing; one answer ends the silence."""
    answers = Answers()
    assert answers.take(BOTH, BOTH) == frozenset()
    for _ in range(MISSES - 1):
        assert answers.take(BOTH, BOTH[:1]) == frozenset()
    assert answers.take(BOTH, BOTH[:1]) == {BOTH[1]}
    assert answers.take(BOTH, BOTH) == frozenset()


def test_who_never_answered_is_not_judged() -> None:
    """A firewall may keep the questions out; and a node that is of no more interest is forgotten."""
    answers = Answers()
    for _ in range(MISSES + 1):
        assert answers.take(BOTH, BOTH[:1]) == frozenset()
    answers.take(BOTH[1:], ())
    for _ in range(MISSES + 1):
        assert answers.take(BOTH, ()) == frozenset()
