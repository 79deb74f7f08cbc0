"""Quorum arithmetic: how many failures the managers tolerate, and whether one can be removed."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

#: More managers slow down every write for little extra safety (CIS benchmark 7.1).
MAX_RECOMMENDED: Final = 7


@dataclass(frozen=True, slots=True)
class MemberStatus:
    """A member of Raft as the leader sees it."""

    raft_id: int
    #: Whether it counts towards the quorum.
    votes: bool = True
    #: Whether it responded within an election timeout. Always true for the leader.
    reachable: bool = True


def quorum(voters: int) -> int:
    """Returns the number of voters that form a majority."""
    return voters // 2 + 1


def failure_tolerance(managers: Iterable[MemberStatus]) -> int:
    """Returns how many more managers can fail, counting unreachable ones as failed. Never negative."""
    voters = [manager for manager in managers if manager.votes]
    reachable = sum(1 for manager in voters if manager.reachable)
    return max(0, reachable - quorum(len(voters))) if voters else 0


def removal_problem(managers: Iterable[MemberStatus], raft_id: int) -> str:
    """Returns why a manager cannot be removed or demoted, or an empty string.

    A quorum of the remaining managers must be reachable (SwarmKit: CanRemoveMember).
    """
    candidates = list(managers)
    leaving = next((manager for manager in candidates if manager.raft_id == raft_id), None)
    if leaving is None or not leaving.votes:
        return ""
    remaining = [manager for manager in candidates if manager.votes and manager.raft_id != raft_id]
    if not remaining:
        return "it is the last manager"
    reachable = sum(1 for manager in remaining if manager.reachable)
    needed = quorum(len(remaining))
    if reachable < needed:
        return (
            f"the quorum would be lost: of the {len(remaining)} remaining managers, {reachable} can be reached, "
            f"and {needed} are needed"
        )
    return ""


def size_warning(voters: int) -> str:
    """Returns a warning if the number of managers is even or too high, or an empty string."""
    if voters > MAX_RECOMMENDED:
        return f"{voters} managers: every write waits for {quorum(voters)} of them; use at most {MAX_RECOMMENDED}"
    if voters % 2:
        return ""
    lost = voters - quorum(voters)
    few = f"{voters} managers tolerate the loss of {lost or 'none'}, as {voters - 1} would"
    return f"{few}; an odd number is better: add one, or demote one"
