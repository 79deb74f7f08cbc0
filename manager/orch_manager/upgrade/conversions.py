"""Converts the state of earlier releases. No other code turns an old form into a new one.

A conversion is a function of a transaction. It writes with `create`, `update` and `delete`, and sees what the
conversions before it have written. It runs in a thread and may be retried, so it must have no other effect.

All conversions and the new `Cluster.schema_version` are one transaction, so the state is never half converted.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Final

from orch_manager.store.tables import cluster_of
from orch_manager.store.transaction import Transaction
from orch_model.compatibility import SCHEMA_VERSION, schema_of
from orch_proto.objects_pb2 import Cluster

Conversion = Callable[[Transaction], None]


#: For each schema version, the conversions that lead to it from the version before, in order.
CONVERSIONS: Final[Mapping[int, Sequence[Conversion]]] = {}


def convert(transaction: Transaction) -> None:
    """Brings the state to `SCHEMA_VERSION`."""
    for version in range(schema_of(cluster_of(transaction)) + 1, SCHEMA_VERSION + 1):
        for conversion in CONVERSIONS[version]:
            conversion(transaction)
        cluster = transaction.edit(Cluster, cluster_of(transaction).id)
        cluster.schema_version = version
        transaction.update(cluster)
