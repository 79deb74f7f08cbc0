"""The quorum rules of a cluster on etcd.

etcd holds the log and has a quorum of its own, so one running manager is enough.
"""

from typing import override

from orch_consensus.quorum import Quorum


class EtcdQuorum(Quorum):
    """The quorum rules of a cluster on etcd, which needs only one running manager to have a leader."""

    @override
    def needed(self, voters: int) -> int:
        """Returns 1, because on etcd a single running manager can be elected, however many voters there are."""
        del voters
        return 1

    @override
    def size_warning(self, voters: int) -> str:
        """Returns "" (no warning), because any number of managers is a good choice on etcd."""
        del voters
        return ""

    @override
    def no_leader(self, voters: int) -> tuple[str, str]:
        """Returns the cause and the advice to show when there is no leader. Both refer the user to etcd."""
        del voters
        return "no manager has taken over in etcd yet", "try again soon, and check etcd with `orch cluster info`"
