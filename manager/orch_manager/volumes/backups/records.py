"""Reads and writes the `BackupRecord` of each repository, which has its last backup, next backup and any failure.

Schedules, the status and metrics use these records, so that they need not contact the backup target.
"""

from collections.abc import Callable, Iterable

from orch_manager.errors import translate_errors
from orch_manager.state.owners import owner_by_name
from orch_manager.state.task_states import node_is_up
from orch_manager.state.volumes.backups import policy_of, settings_of
from orch_manager.state.volumes.copies import CURRENT, LOST, copies_of, copy_on, has_current_copy, usable_copies
from orch_manager.state.volumes.copy_changes import forget
from orch_manager.store.schema import copy_of
from orch_manager.store.store import Store
from orch_manager.store.tables import StoreReader, cluster_of
from orch_manager.store.transaction import Transaction
from orch_manager.volumes.backups import schedule
from orch_model.backups.recovery_mode import is_in_recovery_mode
from orch_model.backups.repositories import IMAGES, STATE, repository_of, volume_of
from orch_proto.backups_pb2 import BackupPolicy, BackupRecord, BackupSettings, SavedBackup
from orch_proto.objects_pb2 import Node, Volume, VolumeCopy
from orch_rpc.errors import FailedPrecondition


def record_of(reader: StoreReader, repository: str) -> BackupRecord:
    """Returns an editable copy of a repository's record, or a new record if none is stored."""
    return copy_of(reader.get(BackupRecord, repository) or BackupRecord(id=repository))


def is_node_down(reader: StoreReader, repository: str) -> bool:
    """Returns whether a repository belongs to a volume whose node is down."""
    copies = usable_copies(reader, volume_of(repository))
    return any(not node_is_up(reader.get(Node, copy.node_id)) for copy in copies)


def record_removal(transaction: Transaction, node_id: str, volumes: Iterable[str]) -> None:
    """Deletes the records of a node's removed volume copies.

    If that was a volume's last copy, the time is stored in its backup record. The earlier backups are then never
    forgotten, and do not count as backups of a later volume with the same name.
    """
    for volume in volumes:
        copy = copy_on(transaction, volume, node_id)
        forget(transaction, node_id, [volume])
        record = record_of(transaction, repository_of(volume))
        # Such a record is permanent, so a compromised node must not be able to create them by inventing volumes.
        may_have_backups = record.HasField("last") or (copy is not None and not copy.is_unconfirmed)
        if may_have_backups and transaction.get(BackupRecord, record.id) and not volume_exists(transaction, volume):
            times_ms = (transaction.now_unix_ms, record.last.time_unix_ms, record.kept_until_unix_ms)
            record.kept_until_unix_ms = max(times_ms)
            transaction.save(record)


def volume_exists(reader: StoreReader, volume: str) -> bool:
    """Returns whether a volume has a current copy, or a lost copy that may still be restored."""
    return any(copy.state in (CURRENT, LOST) for copy in copies_of(reader, volume))


def predates_removal(reader: StoreReader, backup: SavedBackup, now_ms: int) -> bool:
    """Returns whether a backup was taken before its volume was removed.

    A removal time in the future is ignored, because it comes from a wrong clock.
    """
    return 0 < backup.time_unix_ms <= record_of(reader, backup.repository).kept_until_unix_ms <= now_ms


def require_settings(reader: StoreReader, what: str) -> BackupSettings:
    """Returns the backup target and its recovery key.

    Raises:
        FailedPrecondition: the cluster has no backup target.
    """
    settings = settings_of(reader)
    if settings is None:
        raise FailedPrecondition(
            what, "the cluster has no backup target", "an admin sets one: orch backup target set URL"
        )
    return settings


def writable_settings(reader: StoreReader, what: str) -> BackupSettings:
    """Returns the backup target for writing. Like `require_settings`, but it also fails in recovery mode."""
    settings = require_settings(reader, what)
    if is_in_recovery_mode(cluster_of(reader)):
        advice = "if no other cluster writes to the target, an admin can run: orch backup resume"
        raise FailedPrecondition(what, "backups are paused", advice)
    return settings


async def write(store: Store, what: str, settings: BackupSettings, change: Callable[[Transaction], None]) -> None:
    """Applies `change` to the store, to record the outcome of a backup step that used `settings`.

    Raises:
        OrchError: the write failed, or the backup target has been replaced since the step began.
    """

    def checked(transaction: Transaction) -> None:
        if settings_of(transaction) != settings:
            raise FailedPrecondition(what, "the backup target was changed meanwhile", "repeat the command")
        change(transaction)

    with translate_errors(what):
        await store.update(checked, reason="backups")


def policy_in_force(reader: StoreReader, record: BackupRecord) -> BackupPolicy | None:
    """Returns the backup policy that a repository follows now, or None if no backup is to be scheduled."""
    if settings_of(reader) is None or is_in_recovery_mode(cluster_of(reader)):
        return None
    if volume := volume_of(record.id):
        return policy_of(reader, volume) if has_current_copy(reader, volume) else None
    # An image never changes, so its backup does not age. Only a failure is tried again.
    if record.id == IMAGES and not record.HasField("failure"):
        return None
    return schedule.STATE_POLICY


def make_due(transaction: Transaction, repositories: Iterable[str]) -> None:
    """Makes the next backup of these repositories due now, for as many of them as fit into the transaction.

    This follows the replacement of a volume's data. Its newest backup then has the old data, such as a mistake that a
    restore has undone, and the next restore would bring that back. Nothing becomes due in recovery mode.
    """
    for name in repositories:
        stored = transaction.get(BackupRecord, name)
        if stored and policy_in_force(transaction, stored) is not None and transaction.has_room():
            transaction.save(schedule.due_now(stored, transaction.now_unix_ms))


def protected_volumes(reader: StoreReader) -> list[str]:
    """Returns the volumes that have a backup policy and a recorded copy, whatever the state of that copy."""
    names = {copy.volume for copy in reader.all(VolumeCopy)}
    return sorted(name for name in names if policy_of(reader, name) is not None)


def outdated(reader: StoreReader, now_ms: int) -> list[str]:
    """Returns the repositories whose records `replan` would change."""
    names = {STATE, *map(repository_of, protected_volumes(reader)), *(each.id for each in reader.all(BackupRecord))}
    return sorted(name for name in names if _planned(reader, name, now_ms) != reader.get(BackupRecord, name))


def replan(transaction: Transaction, repositories: Iterable[str]) -> None:
    """Updates the records of repositories to match their policies, as many as fit into the transaction."""
    for name in repositories:
        if not transaction.has_room():
            return
        if record := _planned(transaction, name, transaction.now_unix_ms):
            transaction.save(record)
        elif transaction.get(BackupRecord, name):
            transaction.delete(BackupRecord, name)


def _planned(reader: StoreReader, repository: str, now_ms: int) -> BackupRecord | None:
    """Returns the record that a repository should have, or None if it needs none.

    A removed volume keeps its record, because its backups stay at the target.
    """
    record = record_of(reader, repository)
    policy = policy_in_force(reader, record)
    volume = volume_of(repository)
    if volume and policy is not None and record.last.team != owner_by_name(reader, Volume, volume):
        record.ClearField("last")  # The backup belongs to an earlier owner of the name.
    if predates_removal(reader, record.last, now_ms) and volume_exists(reader, volume):
        record.ClearField("last")  # The backup is of an earlier volume with the same name.
    has_backups = record.HasField("last") or record.kept_until_unix_ms
    if policy is None and not has_backups and not record.HasField("damage"):
        return None
    record = schedule.planned(record, policy, now_ms)
    if repository == IMAGES:
        record.overdue_at_unix_ms = 0
    return record
