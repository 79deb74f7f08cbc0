"""Locks the copies of volumes for a move or an import, and unlocks them whatever happens.

Each task that mounts a copy is stopped and replaced in the write that locks the copy. The replacement waits for the
lock to end, so no restart policy, attempt or service revision is involved, and nothing has to remember whom to start.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Final

from orch_manager.clock import IdSource
from orch_manager.errors import translate_errors
from orch_manager.state import job_starts, task_states
from orch_manager.state.volumes import copies as volume_copies
from orch_manager.state.volumes.copies import (
    CURRENT,
    DIVERGED,
    REPLACED,
    STALE,
    UNUSED,
    copy_on,
    locked_copies,
    node_name,
)
from orch_manager.state.volumes.protection import policies_of
from orch_manager.store.schema import copy_of
from orch_manager.store.store import Store
from orch_manager.store.transaction import Transaction
from orch_manager.volumes.backups import schedule
from orch_manager.volumes.operations.planning import (
    Plan,
    check_mounting_tasks,
    check_replaceable,
    mounting_tasks,
    rejected_tasks,
    unplaced_tasks,
)
from orch_model.backups.repositories import repository_of
from orch_model.services.constraints import constraints_of, first_violated
from orch_model.services.modes import is_standalone, slot_of
from orch_model.services.revisions import has_fallback, waits_for_data
from orch_model.services.standalone_runs import carry_over
from orch_model.services.stop_delay import has_polling_proxy
from orch_proto.backups_pb2 import BackupRecord
from orch_proto.node_pb2 import LocalVolume
from orch_proto.objects_pb2 import Node, Service, Task, VolumeCopy, VolumeLock
from orch_rpc.errors import FailedPrecondition, OrchError
from orch_support import loggers

_log = loggers.get("volumes")
_RETRY_S: Final = 1.0


class VolumeLocks:
    """The locks of the transfers that this process runs. Any other lock in the store has been abandoned."""

    def __init__(self, store: Store, ids: IdSource) -> None:
        self._store = store
        self._ids = ids
        self._active: set[str] = set()
        self._ended = asyncio.Event()

    async def release_abandoned(self) -> None:
        """Releases the locks of earlier leaders, and of each transfer that fails. Runs while this manager leads."""
        while True:
            # A write of the last transfer whose outcome was unknown can still add a lock, so look once more.
            timeout_s = 10 * _RETRY_S if self._ended.is_set() else None
            self._ended.clear()
            try:
                if any(copy.lock.operation_id not in self._active for copy in locked_copies(self._store)):
                    with translate_errors("cannot release a volume"):
                        await self._store.update(self._release, reason="release volumes")
                    _log.info("volume.released")
            except OrchError as error:
                _log.warning("volume.release_failed", reason=error)
                await asyncio.sleep(_RETRY_S)
                continue
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    await self._ended.wait()

    def _release(self, transaction: Transaction) -> None:
        for copy in locked_copies(transaction):
            if copy.lock.operation_id in self._active:
                continue
            if copy.lock.is_new and copy.state == UNUSED:
                volume_copies.forget(transaction, copy.node_id, [copy.volume])
            else:
                volume_copies.release(transaction, copy.volume, copy.node_id, copy.lock.operation_id)

    @contextmanager
    def operation(self) -> Iterator[str]:
        """Yields the ID of an operation whose locks last until its switch, or until the block ends."""
        operation_id = self._ids.new()
        self._active.add(operation_id)
        try:
            yield operation_id
        finally:
            self._active.remove(operation_id)
            self._ended.set()

    async def take(self, plan: Plan, operation_id: str) -> list[tuple[Task, str]]:
        """Locks the copies and tells their tasks to stop. Returns each of those with the ID of its replacement.

        Raises:
            OrchError: another transfer has locked a copy, or has changed it, or a task may not be stopped.
        """
        replaced: list[tuple[Task, str]] = []

        def write(transaction: Transaction) -> None:
            self._release(transaction)
            check_mounting_tasks(transaction, plan)
            for volume in plan.volumes:
                copy = copy_on(transaction, volume, plan.source)
                if _is_outdated(transaction, plan, volume):
                    raise FailedPrecondition(plan.what, "its data is now on another node", "repeat the command")
                lock = VolumeLock(operation_id=operation_id, is_new=copy is None or copy.lock.is_new)
                lock.is_import = plan.is_import
                lock.backup_time_unix_ms = plan.backup_time_unix_ms
                lock.is_failover = bool(plan.snapshot_id)
                lock.target_node_id = plan.target if plan.target != plan.source else ""
                volume_copies.lock(transaction, volume, plan.source, lock)
            live = list(
                filter(task_states.should_run, mounting_tasks(transaction, plan.volumes, plan.source, plan.target))
            )
            if plan.is_import:
                live += rejected_tasks(transaction, plan.volumes, plan.source, transaction.now_unix_ms)
            new_ids = {task.id: self._ids.new() for task in live}
            replaced[:] = [(task, self._replace(transaction, task, plan, new_ids)) for task in live]

        await self._write(plan, write)
        return replaced

    def _replace(self, transaction: Transaction, task: Task, plan: Plan, new_ids: dict[str, str]) -> str:
        stopped = copy_of(task)
        target = node_name(transaction, plan.target)
        stopped.desired_state = task_states.SHUTDOWN
        task_states.set_message(stopped, f"volume {', '.join(plan.volumes)} is being written to {target}")
        service = transaction.get(Service, task.service_id)
        if service and task_states.is_serving(task) and has_polling_proxy(service.spec.annotations.labels):
            # Waiting for the proxy helps only if another task can take the requests.
            serving = filter(task_states.is_serving, transaction.find(Task, service_id=service.id))
            stopped.awaits_proxy = any(other.node_id not in (plan.source, plan.target) for other in serving)
        transaction.update(stopped)
        if service is None:
            return ""
        # The same revision runs again, even if an update is paused halfway.
        revision = copy_of(service)
        revision.spec_version = task.spec_version
        revision.spec.task.CopyFrom(task.spec)
        if task.spec_version != service.spec_version:
            revision.spec.endpoint.CopyFrom(task.endpoint.spec)  # The new task waits for the ports in it.
        if not _keeps_placement(transaction, task, service, plan.target):
            revision.spec.task.placement.CopyFrom(service.spec.task.placement)
        new = task_states.new_task(revision, slot_of(task), task_id=new_ids[task.id], now_ms=transaction.now_unix_ms)
        new.target_task_id = new_ids.get(task.target_task_id, task.target_task_id)
        task_states.set_port_wait(new, revision, [task], is_restart=True)
        if is_standalone(new):
            task_states.pin_to_files(new, [task])
            carry_over(task, new, is_restart=False)
        new.desired_state = task_states.READY
        new.is_provisional = job_starts.has_limited_attempts(new)
        new.expected_volumes.update(dict.fromkeys(plan.volumes, 0))  # even with `x-orch.volume: any`
        transaction.create(new)
        return new.id

    async def prepare_switch(self, plan: Plan, operation_id: str) -> None:
        """Records what the target's copies will be if the node replaces them and the switch never follows.

        Raises:
            OrchError: the lock has been lost, or a copy on the target must be kept.
        """

        def write(transaction: Transaction) -> None:
            _require_lock(transaction, plan, operation_id)
            check_replaceable(transaction, plan)
            for volume in plan.volumes:
                volume_copies.record_created(transaction, volume, plan.target, has_data=plan.source == plan.target)
                copy = copy_on(transaction, volume, plan.target)
                if copy is None or plan.source == plan.target:
                    continue
                is_in_use = copy.state == CURRENT and copy.replicas
                if not is_in_use:
                    edited = transaction.edit(VolumeCopy, copy.id)
                    has_own_data = copy.state == CURRENT or (volume in plan.kept and copy.state != STALE)
                    edited.state = DIVERGED if has_own_data else STALE
                    edited.ClearField("replicas")
                    transaction.update(edited)

        await self._write(plan, write)

    async def switch(
        self, plan: Plan, operation_id: str, *, is_source_empty: bool = False, forms: Mapping[str, bool] = {}
    ) -> None:
        """Makes the target's copies current and ends the locks, in one write.

        An import leaves the source's copy diverged, unless it is known to be empty.
        `forms` tells for each volume whether the new data is a subvolume.

        Raises:
            OrchError: the lock has been lost, or the outcome is unknown.
        """
        is_contained = is_source_empty or not plan.is_import

        def write(transaction: Transaction) -> None:
            _require_lock(transaction, plan, operation_id)
            volume_copies.forget(transaction, plan.source, plan.absent)
            for name in filter(None, plan.kept.values()):
                volume_copies.record_found(transaction, plan.target, LocalVolume(name=name, stale_below=1))
            for volume in plan.volumes:
                volume_copies.record_restored(
                    transaction,
                    volume,
                    plan.target,
                    replaces=[plan.source],
                    is_contained=is_contained,
                    is_subvolume=forms.get(volume),
                )
            for volume in plan.subvolumes:
                _record_subvolume(transaction, plan, volume)
            # After a failover or an import, the last backup has data that is out of use. It must not stay the latest.
            if plan.snapshot_id or (plan.is_import and not plan.backup_time_unix_ms):
                for volume in plan.volumes:
                    if stored := transaction.get(BackupRecord, repository_of(volume)):
                        transaction.update(schedule.due_now(stored, transaction.now_unix_ms))
            _clear_unschedulable(transaction, plan)

        await self._write(plan, write)

    async def _write(self, plan: Plan, write: Callable[[Transaction], None]) -> None:
        with translate_errors(plan.what):
            await self._store.update(write, reason="transfer volume")


def _keeps_placement(transaction: Transaction, task: Task, service: Service, target_id: str) -> bool:
    """Returns whether a stopped task's replacement keeps its placement, instead of getting its service's latest."""
    if waits_for_data(service):
        return True
    target = transaction.get(Node, target_id) or Node()
    is_excluded = bool(first_violated(constraints_of(service.spec.task), target))
    return has_fallback(service) and (is_excluded or task.spec_version == service.previous.spec_version)


def _clear_unschedulable(transaction: Transaction, plan: Plan) -> None:
    """Clears `unschedulable` of the tasks. The scheduler sets it again for those that the switch has not helped."""
    for task in unplaced_tasks(transaction, plan.volumes):
        if not transaction.has_room():
            return
        edited = copy_of(task)
        edited.status.unschedulable = False
        transaction.update(edited)


def _record_subvolume(transaction: Transaction, plan: Plan, volume: str) -> None:
    """Completes the record of a new copy that comes from a snapshot."""
    copy = copy_of(copy_on(transaction, volume, plan.target) or VolumeCopy())
    if plan.last_snapshot and policies_of(transaction, volume).standby_ms:
        copy.standby.CopyFrom(plan.last_snapshot)
        copy.standby.node_id = plan.source
    transaction.update(copy)


def _is_outdated(transaction: Transaction, plan: Plan, volume: str) -> bool:
    """Returns whether another node has got the data since a plan was made, for example during an upload."""
    states = {copy.node_id: copy.state for copy in volume_copies.copies_of(transaction, volume)}
    if plan.snapshot_id:
        standby = (copy_on(transaction, volume, plan.source) or VolumeCopy()).standby
        if (standby.node_id, standby.snapshot_id) != (plan.target, plan.snapshot_id):
            return True
    if plan.source != plan.target:
        has_ended_loss = plan.is_import and plan.source not in states and CURRENT in states.values()
        return has_ended_loss or states.get(plan.source) in REPLACED
    return states.get(plan.source) != CURRENT and CURRENT in states.values()


def _require_lock(transaction: Transaction, plan: Plan, operation_id: str) -> None:
    copies = [copy_on(transaction, volume, plan.source) for volume in plan.volumes]
    if not all(copy and copy.lock.operation_id == operation_id for copy in copies):
        raise FailedPrecondition(plan.what, "the leader has changed, or the volume was removed", "repeat the command")
    if transaction.get(Node, plan.target) is None:
        raise FailedPrecondition(plan.what, "the target node has been removed", "choose another node")
