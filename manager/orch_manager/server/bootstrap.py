"""Creates the initial objects of a cluster: the Cluster and its first Node."""

import asyncio
from pathlib import Path

from google.protobuf.message import DecodeError

from orch_consensus.errors import DatastoreStopped, ProposalError
from orch_manager.store.schema import unwrap
from orch_manager.store.store import Store
from orch_manager.store.transaction import Transaction
from orch_manager.upgrade.checks import stamp
from orch_proto.objects_pb2 import ChangeAction, Cluster, StoreChanges
from orch_rpc.errors import InvalidArgument
from orch_support import loggers

_log = loggers.get("manager")
_RETRY_S = 0.05


def read_initial_objects(path: Path) -> StoreChanges:
    """Reads the transaction that orchd prepared for a new cluster.

    Raises:
        InvalidArgument: the file is unreadable or does not create a cluster.
    """
    try:
        changes = StoreChanges.FromString(path.read_bytes())
    except (OSError, DecodeError) as error:
        raise InvalidArgument(f"cannot create a cluster from {path}", str(error), "run orch cluster init") from error
    creates = [change for change in changes.changes if change.action == ChangeAction.CHANGE_ACTION_CREATE]
    if len(creates) != len(changes.changes) or not any(change.object.HasField("cluster") for change in creates):
        raise InvalidArgument(f"cannot create a cluster from {path}", "it contains no cluster", "run orch cluster init")
    return changes


async def write_initial_objects(store: Store, changes: StoreChanges) -> None:
    """Writes a new cluster's initial objects to the store, unless the store already contains a cluster.

    This is idempotent, so an interrupted bootstrap can be retried. With etcd, this manager may not be the leader yet,
    so the write is repeated until it succeeds.
    """

    def write(transaction: Transaction) -> bool:
        if transaction.all(Cluster):
            return False
        for change in changes.changes:
            item = unwrap(change.object)
            if isinstance(item, Cluster):
                stamp(item)
            transaction.create(item)
        return True

    while not store.all(Cluster):
        try:
            if await store.update(write, reason="cluster init"):
                _log.info("cluster.created", objects=len(changes.changes))
        except DatastoreStopped:
            return
        except ProposalError:
            await asyncio.sleep(_RETRY_S)
