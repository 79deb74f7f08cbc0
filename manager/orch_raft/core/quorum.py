"""Majorities (Raft paper, section 5.4)."""

from collections.abc import Iterable


def quorum(voters: int) -> int:
    """Returns the size of a majority of `voters`."""
    return voters // 2 + 1


def reached_by_quorum(values: Iterable[int]) -> int:
    """Returns the highest value that a majority of voters has reached, or 0 if there are no voters."""
    ranked = sorted(values, reverse=True)
    return ranked[quorum(len(ranked)) - 1] if ranked else 0
