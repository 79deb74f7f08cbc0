"""Migrates the stored state from any earlier schema, through one chain of steps.

To change the stored form, add a step to `STEPS`. docs/internals/upgrades.md has the rules for steps.
"""

import io
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from orch_manager.store.access_rules import settle_access_rules
from orch_manager.store.changes import apply_transaction
from orch_manager.store.errors import TransactionError
from orch_manager.store.schema import KINDS, copy_of
from orch_manager.store.snapshot import read_snapshot
from orch_manager.store.tables import State, cluster_of
from orch_manager.store.transaction import PendingState, Transaction
from orch_manager.upgrade import versions
from orch_manager.upgrade.checks import load_schema, stamp
from orch_manager.upgrade.steps import first_format, old_keys, prefixes, revisions, rollouts, schema_1, schema_2

#: For each schema version, the steps that lead from it to the next one, in order. A step edits a copy of the whole
#: state in place. It runs in a thread and may be repeated, so it must have no other effect.
STEPS: Final[Mapping[int, Sequence[Callable[[State], None]]]] = {
    1: (
        first_format.convert_first_format,
        schema_1.move_logins,
        schema_1.keep_replaced_copies,
        schema_1.note_reported_hostnames,
        prefixes.create_teams,
        revisions.complete_revisions,
    ),
    2: (
        schema_2.move_image_architectures,
        rollouts.move_rollouts,
        rollouts.mark_undone_releases,
        schema_2.record_leases,
        schema_2.keep_anonymous_volumes,
        schema_2.move_stack_files,
    ),
    3: (old_keys.rename_keys,),
}


def migrate_schema(transaction: Transaction) -> None:
    """Runs all steps that are due, and writes each object that they have changed once, in the given transaction."""
    if not versions.has_old_form(transaction):
        return
    draft = State()
    for kind in KINDS:
        for item in transaction.all(kind):
            draft.put(copy_of(item))
    cluster = cluster_of(draft)
    for version in range(cluster.schema_version, versions.SCHEMA_VERSION):
        for step in STEPS[version]:
            step(draft)
    stamp(cluster)
    for note in cluster.migration_notes:
        note.created_at_unix_ms = note.created_at_unix_ms or transaction.now_unix_ms
    # The cluster with its new version comes first, so that an old manager stops there with a clear message, and does
    # not crash on a field or a kind that a step writes.
    for kind in KINDS:
        for item in transaction.all(kind):
            if draft.get(kind, item.id) is None:
                transaction.delete(kind, item.id)
        for item in draft.all(kind):
            item.DiscardUnknownFields()  # These are the old fields, which the steps have read.
            transaction.save(item)


def read_migrated(snapshot: bytes, now_unix_ms: int) -> State:
    """Loads a backup's snapshot into memory, runs the schema migration on it, and returns the resulting state.

    Unlike in the log, the migration may have any size.

    Raises:
        StateUnsupported: the state is from a later release.
        StoreError: the snapshot is damaged, or the store would reject the schema migration.
    """
    header, items = read_snapshot(io.BytesIO(snapshot), load_schema)
    state = State()
    for item in items:
        state.put(item)
    transaction = Transaction(PendingState(state), now_unix_ms)
    migrate_schema(transaction)
    settle_access_rules(transaction)
    outcome = apply_transaction(state, transaction.changes, header.applied_index, load_schema)
    if isinstance(outcome, TransactionError):
        raise outcome
    return state
