"""The schema migration step that records the duration of the volume leases that orch 0.2.0 has granted."""

from typing import Final

from orch_manager.state.volumes.protection import policies_of
from orch_manager.store.transaction import Transaction
from orch_proto.objects_pb2 import VolumeCopy

#: The duration of every lease in orch 0.2.0.
OLD_LEASE_MS: Final = 60_000


def record_old_leases(transaction: Transaction) -> None:
    """Sets `VolumeCopy.lease_ms`, so that a failover after the upgrade waits out the old, longer lease.

    A node gets its first lease before the copy is recorded as leased, so all copies with `failover` are included.
    """
    for stored in transaction.all(VolumeCopy):
        if stored.is_leased or policies_of(transaction, stored.volume).HasField("failover"):
            copy = transaction.edit(VolumeCopy, stored.id)
            copy.lease_ms = OLD_LEASE_MS
            transaction.update(copy)
