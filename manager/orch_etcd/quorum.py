"""etcd holds the log and has a quorum of its own, so one living manager is enough."""

from orch_consensus.quorum import Quorum


class EtcdQuorum(Quorum):
    """The rules of a cluster on etcd."""

    def needed(self, voters: int) -> int:
        """Returns 1."""
        del voters
        return 1

    def size_warning(self, voters: int) -> str:
        """Returns no warning, because any number of managers will do."""
        del voters
        return ""

    def no_leader(self, voters: int) -> tuple[str, str]:
        """Points to etcd, which holds the election."""
        del voters
        return "no manager has taken over in etcd yet", "try again soon, and check etcd with `orch cluster info`"
