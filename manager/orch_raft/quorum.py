"""The quorum rules of the embedded datastore.

The managers store the log themselves, so a majority of them must be alive.
"""

from typing import Final, override

from orch_consensus.quorum import Quorum, majority

#: The highest recommended number of managers. More would slow down every write for little extra safety (CIS benchmark
#: 7.1).
MAX_RECOMMENDED: Final = 7


class MajorityQuorum(Quorum):
    """The quorum rules of the embedded datastore, which needs a majority of the voting managers."""

    @override
    def needed(self, voters: int) -> int:
        """Returns how many of the voters must be alive for the cluster to have a leader: a majority."""
        return majority(voters)

    @override
    def size_warning(self, voters: int) -> str:
        """Returns a warning if the number of managers is even or too high, or an empty string."""
        if voters > MAX_RECOMMENDED:
            return f"{voters} managers: every write waits for {majority(voters)} of them; use at most {MAX_RECOMMENDED}"
        if voters % 2:
            return ""
        lost = voters - majority(voters)
        few = f"{voters} managers tolerate the loss of {lost or 'none'}, as {voters - 1} would"
        return f"{few}; an odd number is better: add one, or demote one"

    @override
    def no_leader(self, voters: int) -> tuple[str, str]:
        """Returns the cause and the advice to show when there is no leader.

        The cause says how many managers must reach each other. The advice is to check the managers, and to run `orch
        cluster recover` if most of them are lost.
        """
        advice = (
            "try again soon, and check the managers with `orch --stale cluster info`. If most managers are "
            "permanently lost, run `orch cluster recover` on a surviving one"
        )
        if voters > 1:
            return f"{majority(voters)} of {voters} managers must reach each other", advice
        return "this manager is starting", advice
