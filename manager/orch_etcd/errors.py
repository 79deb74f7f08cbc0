"""The errors that are specific to the etcd datastore."""

from orch_consensus.errors import DatastoreFull, ExternalDatastoreError, FatalError


class QuotaExceeded(DatastoreFull):
    """etcd reported that it is out of space. It may nevertheless have applied the request."""

    def __init__(self, *, was_repeated: bool = False) -> None:
        super().__init__(
            "etcd is out of space",
            "run `etcdctl defrag --cluster` and then `etcdctl alarm disarm`. If that frees too little, compact etcd's "
            "history or raise its --quota-backend-bytes first",
        )
        #: Whether this was a retry. If so, an earlier attempt went unanswered and may still take effect.
        self.was_repeated = was_repeated


class Obsolete(ExternalDatastoreError):
    """A request names a lease that has expired or a revision that was compacted."""


class NoQuorum(ExternalDatastoreError):
    """An etcd member is reachable, but has no quorum or is too slow to complete the request."""


class LogRewound(FatalError):
    """etcd no longer has entries that this manager has applied, as after a restore of etcd from a backup.

    The process must exit, and loads etcd's state when it restarts.
    """

    def __init__(self) -> None:
        super().__init__(
            "etcd holds an older state than this manager, as it does after being restored from a backup",
            "this process must stop, and continues from etcd's state when it restarts",
        )


class LeadershipLost(Exception):
    """This manager is no longer the leader. The coordinator catches this and returns to following."""
