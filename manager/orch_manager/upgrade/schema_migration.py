"""Migrates the stored state from the previous feature release's schema. No other code converts the old form.

To change the stored form, add a step to `STEPS`. docs/internals/development.md has the rules for steps.
"""

import io
from collections.abc import Callable
from typing import Final

from orch_consensus.errors import StateUnsupported
from orch_manager.store.batches import finish_transaction
from orch_manager.store.changes import apply_transaction
from orch_manager.store.errors import TransactionError
from orch_manager.store.snapshot import read_snapshot
from orch_manager.store.tables import State, cluster_of
from orch_manager.store.transaction import PendingState, Transaction
from orch_manager.upgrade import anonymous_volumes, leases, leftovers, rollouts, sources, versions
from orch_manager.upgrade.checks import check_schema, stamp
from orch_model.compatibility import PREVIOUS_RELEASE
from orch_proto.objects_pb2 import Cluster

#: The steps, in order. Each writes with `create`, `update` and `delete`, and sees what the earlier steps have written.
#: A step runs in a thread and may be repeated, so it must have no other effect.
STEPS: Final[tuple[Callable[[Transaction], None], ...]] = (
    leftovers.migrate_image_architectures,
    leftovers.drop_node_policies,
    rollouts.migrate_rollouts,
    rollouts.mark_undone_releases,
    leases.record_old_leases,
    anonymous_volumes.keep_anonymous_volumes,
    sources.move_stack_files,
)


def migrate_schema(transaction: Transaction) -> None:
    """Migrates the stored state to the current schema, if it still has the previous one.

    All steps run in the given transaction, so the migration is atomic.

    Raises:
        StateUnsupported: the state is from before the previous feature release.
    """
    if not versions.has_old_form(transaction):
        return
    cluster = transaction.edit(Cluster, cluster_of(transaction).id)
    if cluster.schema_version != versions.SCHEMA_VERSION - 1:
        raise StateUnsupported(
            f"the state is from before orch {PREVIOUS_RELEASE}", "upgrade by one feature release at a time"
        )
    # The new version is the first change, so that an old manager stops there with a clear message, and does not crash
    # on a field or a kind that a step writes.
    stamp(cluster)
    transaction.update(cluster)
    for step in STEPS:
        step(transaction)


def read_migrated(snapshot: bytes, now_unix_ms: int) -> State:
    """Loads a backup's snapshot into memory, runs the schema migration on it, and returns the resulting state.

    Raises:
        StateUnsupported: the state is too old or too new.
        StoreError: the snapshot is damaged, or the store would reject the schema migration.
    """
    header, items = read_snapshot(io.BytesIO(snapshot), check_schema)
    state = State()
    for item in items:
        state.put(item)
    transaction = Transaction(PendingState(state), now_unix_ms)
    migrate_schema(transaction)
    finish_transaction(transaction, reason="upgrade", author="")
    outcome = apply_transaction(state, transaction.changes, header.applied_index, check_schema)
    if isinstance(outcome, TransactionError):
        raise outcome
    return state
