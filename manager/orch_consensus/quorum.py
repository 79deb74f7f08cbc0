"""The rules for how many managers must be alive, which each datastore defines by subclassing `Quorum`."""

from abc import ABC, abstractmethod
from collections.abc import Iterable
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class MemberStatus:
    """The facts about one member that the quorum rules need, as the leader sees them."""

    raft_id: int
    #: Whether the member is a voter.
    votes: bool = True
    #: Whether the member is known to be alive. Always true for the leader.
    reachable: bool = True


def majority(voters: int) -> int:
    """Returns the smallest number that is more than half of the voters."""
    return voters // 2 + 1


class Quorum(ABC):
    """A datastore's rules for how many managers must be alive, and when a manager may be removed."""

    @abstractmethod
    def needed(self, voters: int) -> int:
        """Returns how many of the voters must be alive for the cluster to have a leader."""

    @abstractmethod
    def size_warning(self, voters: int) -> str:
        """Returns a warning if this number of managers is a poor choice, or an empty string."""

    @abstractmethod
    def no_leader(self, voters: int) -> tuple[str, str]:
        """Returns the cause and the advice for the error message that says that the cluster has no leader.

        The cause says what the election is waiting for. The advice says what to do if no leader is elected.
        """

    def failure_tolerance(self, members: Iterable[MemberStatus]) -> int:
        """Returns how many more voting managers can fail before the cluster cannot have a leader.

        Unreachable managers count as already failed. The result is never negative.
        """
        voters = [member for member in members if member.votes]
        return max(0, sum(voter.reachable for voter in voters) - self.needed(len(voters)))

    def removal_problem(self, members: Iterable[MemberStatus], raft_id: int) -> str:
        """Returns why a manager cannot safely be removed or demoted, or "" if it can.

        Enough of the remaining voters must be reachable to form a quorum (SwarmKit: CanRemoveMember).
        """
        voters = [member for member in members if member.votes]
        remaining = [voter for voter in voters if voter.raft_id != raft_id]
        if len(remaining) == len(voters):
            return ""
        if not remaining:
            return "it is the last manager"
        reachable = sum(voter.reachable for voter in remaining)
        needed = self.needed(len(remaining))
        if reachable >= needed:
            return ""
        if needed == 1:
            return "no other manager can be reached"
        return (
            f"the quorum would be lost: of the {len(remaining)} remaining managers, {reachable} can be reached, "
            f"and {needed} are needed"
        )
