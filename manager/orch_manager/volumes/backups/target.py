"""Sets and removes the backup target, and resumes backups.

A cluster that was restored, or that is given a target with another cluster's backups, is in recovery mode. It writes
nothing to the target until an administrator resumes backups, because the other cluster may still be running.
"""

import asyncio
import base64
import hmac
import secrets
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from orch_manager.clock import Clock
from orch_manager.errors import translate_errors
from orch_manager.state.queries import name_of
from orch_manager.state.volumes.backups import settings_of, volumes_of_records
from orch_manager.state.volumes.copies import node_name
from orch_manager.store.store import Store
from orch_manager.store.tables import StoreReader, cluster_of
from orch_manager.store.transaction import Transaction
from orch_manager.volumes.backups import records
from orch_manager.volumes.backups.generations import newest_generation
from orch_manager.volumes.backups.steps import BackupSteps, StepFailed, backup_call, require_node_up
from orch_model.backups.causes import Cause
from orch_model.backups.recovery_mode import is_in_recovery_mode
from orch_model.backups.repositories import STATE
from orch_model.backups.targets import is_directory, target_problem
from orch_model.status.problem import duration
from orch_model.volumes.policies import record_name
from orch_proto import defaults
from orch_proto.backups_pb2 import (
    BackupCall,
    BackupRecord,
    BackupSettings,
    BackupTargetResponse,
    SavedBackup,
    SetBackupTargetRequest,
)
from orch_proto.objects_pb2 import Cluster, Node, Service, Volume
from orch_rpc.errors import FailedPrecondition, InvalidArgument
from orch_support.cancellation import first_error_group

_SETTINGS_ID: Final = "backups"
_SET: Final = "cannot set the backup target"
_REMOVE: Final = "cannot remove the backup target"
_RESUME: Final = "cannot resume backups"
_NODES_AT_ONCE: Final = 32
_NAMED: Final = 5


class TargetChanges:
    """Changes the backup target, one request at a time. A request that raises `OrchError` has changed nothing."""

    def __init__(self, store: Store, steps: BackupSteps, clock: Clock) -> None:
        self._store = store
        self._steps = steps
        self._clock = clock
        self._lock = asyncio.Lock()

    async def set(self, request: SetBackupTargetRequest) -> BackupTargetResponse:
        """Tests and stores the requested backup target, or removes the current target if the request has none."""
        async with self._lock:
            if request.HasField("target"):
                return await self._set(request)
            with translate_errors(_REMOVE):
                await self._store.update(_remove, reason="remove the backup target", in_thread=True)
            return BackupTargetResponse()

    async def resume(self, *, force: bool) -> bool:
        """Takes over the target and ends recovery mode. Returns whether backups were paused or had been taken over.

        Unless `force` is set, this is refused while another cluster may still be using the target.
        """
        async with self._lock:
            since_ms = cluster_of(self._store).recovery_mode_since_unix_ms
            settings = settings_of(self._store)
            if not since_ms and all(each.failure.code != Cause.TAKEN_OVER for each in self._store.all(BackupRecord)):
                return False
            states = []
            if settings is not None:
                try:
                    states = await self._steps.list_backups(_RESUME, settings, STATE)
                    if not force:
                        _require_unused(states, since_ms, self._clock.unix_ms())
                    await self._test_writing(_RESUME, settings)
                except StepFailed as error:
                    advice = f"{error.advice}; orch backup target set URL changes the target or its credentials"
                    raise FailedPrecondition(_RESUME, error.why, advice) from error
            with translate_errors(_RESUME):
                await self._store.update(partial(_resume, states), reason="resume backups", in_thread=True)
            return True

    async def _set(self, request: SetBackupTargetRequest) -> BackupTargetResponse:
        if problem := target_problem(request.target):
            raise InvalidArgument(_SET, problem, "see orch backup target set --help")
        url = request.target.url
        known_key = request.recovery_key or (settings_of(self._store) or BackupSettings()).recovery_key
        key = known_key or _new_key(cluster_of(self._store), url)
        settings = BackupSettings(id=_SETTINGS_ID, target=request.target, recovery_key=key)
        others, warnings = _nodes_to_test(self._store, self._steps.own_node_id)
        states = await self._existing_states(settings)
        if states is None and len(key) < defaults.BACKUP_KEY_LENGTH:
            why = f"the recovery key has fewer than {defaults.BACKUP_KEY_LENGTH} characters"
            raise InvalidArgument(_SET, why, "leave out --key-file, and orch chooses one")
        if is_directory(request.target):
            await self._test_directory(settings, others)
        else:
            await _on_each(others, partial(self._test_access, settings))
        if states is None:
            await self._steps.run(_SET, self._steps.own_node_id, backup_call(settings, BackupCall.STEP_CREATE, STATE))
        elif not _will_be_paused(self._store, settings, states):  # `resume` tests writing later.
            await self._test_writing(_SET, settings)
        with translate_errors(_SET):
            await self._store.update(partial(_store_target, settings, states or []), reason="set the backup target")
        if is_in_recovery_mode(cluster_of(self._store)):
            why = "the target already has backups, so " if states else ""
            advice = "if no other cluster writes to the target, run: orch backup resume"
            warnings.append(f"{why}backups and scheduled jobs are paused; {advice}")
        return BackupTargetResponse(url=url, recovery_key="" if known_key else key, warnings=warnings)

    async def _existing_states(self, settings: BackupSettings) -> list[SavedBackup] | None:
        """Returns the backups of the state at a target, or None if it has no repository yet."""
        call = backup_call(settings, BackupCall.STEP_LIST, STATE)
        try:
            return await self._steps.run(_SET, self._steps.own_node_id, call)
        except StepFailed as error:
            if error.cause is Cause.MISSING:
                return None
            if error.cause is Cause.WRONG_KEY:
                advice = "give their key with --key-file, or choose an empty directory or another path in the bucket"
                raise FailedPrecondition(_SET, "it has backups with another recovery key", advice) from error
            raise

    async def _test_writing(self, what: str, settings: BackupSettings) -> None:
        await self._steps.run(what, self._steps.own_node_id, backup_call(settings, BackupCall.STEP_TEST_WRITING, STATE))

    async def _test_access(self, settings: BackupSettings, node_id: str) -> None:
        """Checks that a node can reach the target.

        A worker must not get the recovery key, so it is sent a random key. A "wrong key" error then counts as success.
        """
        without_key = BackupSettings(target=settings.target, recovery_key=secrets.token_hex())
        try:
            await self._steps.run(_SET, node_id, backup_call(without_key, BackupCall.STEP_LIST, STATE))
        except StepFailed as error:
            if error.cause not in (Cause.MISSING, Cause.WRONG_KEY):
                raise

    async def _test_directory(self, settings: BackupSettings, others: Sequence[str]) -> None:
        """Checks that a directory is shared, by creating a file there that each of the other nodes must find."""
        own_id = self._steps.own_node_id
        call = partial(BackupCall, target=settings.target, marker=secrets.token_hex(8))

        async def find(node_id: str) -> None:
            try:
                await self._steps.run(_SET, node_id, call(step=BackupCall.STEP_FIND_MARKER))
            except StepFailed as error:
                if error.cause is not Cause.MISSING:
                    raise
                nodes = f"{node_name(self._store, own_id)} and {node_name(self._store, node_id)}"
                why = f"{settings.target.url} is not the same directory on {nodes}"
                raise StepFailed(_SET, why, "mount one share there on every node, or use S3 or SFTP") from error

        await self._steps.run(_SET, own_id, call(step=BackupCall.STEP_CREATE_MARKER))
        try:
            await _on_each(others, find)
        finally:
            with suppress(StepFailed):  # A leftover marker does no harm.
                await self._steps.run(_SET, own_id, call(step=BackupCall.STEP_REMOVE_MARKER))


def _require_unused(states: Sequence[SavedBackup], paused_since_ms: int, now_ms: int) -> None:
    """Refuses to resume backups while another cluster may still be writing to the target.

    A running cluster backs up its state hourly, so a missed backup is the only sign that it is gone.
    """
    newest_ms = max((state.time_unix_ms for state in states), default=0)
    advice = "in a rehearsal, leave them paused; if the other cluster is gone for good, add --force"
    if newest_ms > paused_since_ms:
        raise FailedPrecondition(_RESUME, "another cluster has written to the target since the pause began", advice)
    if now_ms - newest_ms < defaults.BACKUP_SILENCE_MS:
        why = f"the cluster that wrote to the target {duration(now_ms - newest_ms)} ago may still be running"
        raise FailedPrecondition(_RESUME, f"{why}, and this one would spoil its backups", advice)


def _new_key(cluster: Cluster, url: str) -> str:
    """Returns a recovery key for a new target.

    The key is derived from the CA's key, so a repeated command can open the repository that an interrupted one created.
    """
    digest = hmac.digest(cluster.root_ca.key_pem or secrets.token_bytes(), f"recovery key for {url}".encode(), "sha256")
    return "orch-recovery-" + base64.b32encode(digest[:20]).decode().lower()


def _nodes_to_test(reader: StoreReader, own_node_id: str) -> tuple[list[str], list[str]]:
    """Returns the IDs of the other nodes that are up, and warnings about the first few that are down."""
    node_ids, warnings = [], []
    for node in sorted(reader.all(Node), key=name_of):
        try:
            require_node_up(reader, _SET, node.id)
            node_ids.append(node.id)
        except StepFailed as error:
            warnings.append(f"{error.why}, so the target was not tested from there")
    return [node_id for node_id in node_ids if node_id != own_node_id], warnings[:_NAMED]


async def _on_each(node_ids: Sequence[str], test: Callable[[str], Awaitable[None]]) -> None:
    """Runs a test for each node, and raises the first failure."""
    waiting = iter(node_ids)

    async def work() -> None:
        for node_id in waiting:
            await test(node_id)

    async with first_error_group() as group:
        for _ in node_ids[:_NODES_AT_ONCE]:
            group.create_task(work(), name="backup-target-test")


def _has_own_backups(reader: StoreReader, settings: BackupSettings, states: Sequence[SavedBackup]) -> bool:
    """Returns whether a target has this cluster's own backups, which may have been copied to a new URL."""
    old = settings_of(reader)
    has_last_state = records.record_of(reader, STATE).last.id in {state.id for state in states}
    has_same_url = old is not None and old.target.url == settings.target.url
    return has_last_state or (has_same_url and bool(states))


def _will_be_paused(reader: StoreReader, settings: BackupSettings, states: Sequence[SavedBackup]) -> bool:
    is_paused = is_in_recovery_mode(cluster_of(reader))
    return is_paused or (bool(states) and not _has_own_backups(reader, settings, states))


def _store_target(settings: BackupSettings, states: Sequence[SavedBackup], transaction: Transaction) -> None:
    old = settings_of(transaction)
    has_own_backups = _has_own_backups(transaction, settings, states)
    if old is None:
        settings.generation = transaction.now_unix_ms  # The target may still have volumes of an earlier cluster.
        transaction.create(settings)
    elif (old.target, old.recovery_key) != (settings.target, settings.recovery_key):
        edited = transaction.edit(BackupSettings, old.id)
        edited.target.CopyFrom(settings.target)
        edited.recovery_key = settings.recovery_key
        transaction.update(edited)
    for stored in transaction.all(BackupRecord):
        if not has_own_backups:
            transaction.delete(BackupRecord, stored.id)
        elif stored.HasField("failure"):  # Retry now, because new credentials may have fixed it.
            record = transaction.edit(BackupRecord, stored.id)
            record.due_at_unix_ms = transaction.now_unix_ms
            transaction.update(record)
    if states and not has_own_backups:
        _set_pause(transaction, transaction.now_unix_ms)


def _remove(transaction: Transaction) -> None:
    saved = [volume for volume in transaction.all(Volume) if volume.spec.HasField("backup")]
    mounts = (mount for service in transaction.all(Service) for mount in service.spec.task.container.mounts)
    mounted = {record_name(mount.source) for mount in mounts}
    with_copy = volumes_of_records(transaction, *saved)
    if needing := sorted(with_copy or mounted.intersection(map(name_of, saved))):
        why = f"volumes are backed up to it, such as {', '.join(needing[:_NAMED])}"
        raise FailedPrecondition(_REMOVE, why, "deploy them without x-orch.backup, remove them, or set another target")
    for volume in saved:  # A stack keeps its Volume object after the data was removed.
        edited = transaction.edit(Volume, volume.id)
        edited.spec.ClearField("backup")
        transaction.update(edited)
    for record in transaction.all(BackupRecord):
        transaction.delete(BackupRecord, record.id)
    if settings := settings_of(transaction):
        transaction.delete(BackupSettings, settings.id)
    if is_in_recovery_mode(cluster_of(transaction)):
        _set_pause(transaction, 0)


def _resume(states: Sequence[SavedBackup], transaction: Transaction) -> None:
    """Ends recovery mode, and starts a newer generation than that of the target's `states`.

    Every backup becomes due: the state's tells the old cluster to stop, and any volume may have been restored.
    """
    _set_pause(transaction, 0)
    if settings := settings_of(transaction):
        edited = transaction.edit(BackupSettings, settings.id)
        edited.generation = max(transaction.now_unix_ms, settings.generation + 1, newest_generation(states) + 1)
        transaction.update(edited)
    records.make_due(transaction, sorted(each.id for each in transaction.all(BackupRecord)))


def _set_pause(transaction: Transaction, since_ms: int) -> None:
    cluster = transaction.edit(Cluster, cluster_of(transaction).id)
    cluster.recovery_mode_since_unix_ms = since_ms
    transaction.update(cluster)
