"""The errors that only this datastore raises."""

from orch_consensus.errors import DatastoreFull, ExternalDatastoreError, FatalError


class QuotaExceeded(DatastoreFull):
    """etcd reported that it is full. It may have applied the request all the same."""

    def __init__(self, *, was_repeated: bool = False) -> None:
        super().__init__(
            "etcd is out of space",
            "run `etcdctl defrag --cluster` and then `etcdctl alarm disarm`. If that frees too little, compact etcd's "
            "history or raise its --quota-backend-bytes first",
        )
        #: Whether an earlier attempt is unanswered, and may still take effect.
        self.was_repeated = was_repeated


class Obsolete(ExternalDatastoreError):
    """A request names a lease that has expired or a revision that was compacted."""


class NoQuorum(ExternalDatastoreError):
    """A member of etcd answers, but has no quorum or is too slow to reach it."""


class LogRewound(FatalError):
    """etcd no longer has entries that this manager has applied."""

    def __init__(self) -> None:
        super().__init__(
            "etcd holds an older state than this manager, as it does after being restored from a backup",
            "this process must stop, and continues from etcd's state when it restarts",
        )


class LeadershipLost(Exception):
    """This manager's term as the leader is over."""
