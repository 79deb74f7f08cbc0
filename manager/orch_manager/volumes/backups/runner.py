"""The leader's background service that starts backups when they are due."""

import asyncio
from contextlib import closing, suppress
from functools import partial
from operator import attrgetter
from typing import Final

from orch_manager import background
from orch_manager.clock import Clock
from orch_manager.errors import translate_errors
from orch_manager.relay.reader import report_nothing
from orch_manager.state.volumes.backups import settings_of
from orch_manager.state.volumes.copies import usable_copies
from orch_manager.store.changes import Event
from orch_manager.store.schema import Kind
from orch_manager.store.store import Store
from orch_manager.volumes.backups import records, schedule
from orch_manager.volumes.backups.saver import BackupSaver
from orch_manager.volumes.backups.steps import StepFailed
from orch_model.backups.repositories import STATE, volume_of
from orch_model.services.autoscale import was_autoscaled
from orch_model.services.modes import is_standalone
from orch_proto import defaults
from orch_proto import objects_pb2 as objects
from orch_proto.backups_pb2 import BackupRecord, BackupSettings
from orch_proto.objects_pb2 import Node, Service, VolumeCopy
from orch_support.cancellation import CancellationGuard, TaskGroup

#: The shortest time between two checks of the schedules.
_PAUSE_S: Final = 0.5
#: The longest time between two checks, in case the clock is changed.
_IDLE_MS: Final = 600_000
#: The state is saved early if such an object is created or deleted, or changes in one of these fields.
_WORTH_SAVING: Final[dict[Kind, tuple[str, ...]]] = {
    objects.Cluster: ("spec", "root_ca", "unlock_key", "users", "teams", "recovery_mode_since_unix_ms"),
    Node: ("spec",),
    objects.Stack: ("current", "stopped_since_unix_ms"),
    Service: ("spec", "rollout.phase", "has_completed", "stopped_since_unix_ms"),
    objects.Network: ("spec",),
    objects.Secret: ("spec",),
    objects.Config: ("spec",),
    objects.Volume: ("spec", "team"),
    VolumeCopy: ("state", "generation"),
    objects.HostCertificate: ("pem",),
    objects.Notifications: ("receivers",),
    objects.IssuerKeys: ("meta",),
    objects.Login: ("meta",),
    BackupSettings: ("meta",),
}


class BackupRunner:
    """Starts the scheduled backups of volumes and of the cluster's state while this manager is the leader.

    The due times are stored in the `BackupRecord` objects, so a new leader continues the schedules.
    """

    def __init__(self, store: Store, saver: BackupSaver, clock: Clock) -> None:
        self._store = store
        self._saver = saver
        self._clock = clock
        self._tasks: set[asyncio.Task[None]] = set()
        #: The repositories whose scheduled backup is running, or is queued.
        self._started: set[str] = set()
        self._wake = asyncio.Event()

    async def run(self) -> None:
        """Runs the schedules until it is cancelled. It is idle until the cluster has a backup target."""
        self._saver.known_states = ()
        try:
            with closing(self._store.signal(BackupSettings)) as signal:
                while settings_of(self._store) is None:
                    await signal.wait()
            # The previous leader may not have saved its last changes.
            self._saver.state_changed_at_ms = self._clock.unix_ms()
            async with TaskGroup() as group:
                group.create_task(self._watch(), name="backup-changes")
                await background.repeat("backups", self._step, self._wake, pause_s=_PAUSE_S)
        finally:
            for task in self._tasks:
                task.cancel()
            await asyncio.gather(*self._tasks, return_exceptions=True)
            self._started.clear()

    async def _watch(self) -> None:
        with self._store.watch(*_WORTH_SAVING, BackupRecord) as watch:
            async for event in watch:
                if not isinstance(event, Event) or is_worth_saving(event):
                    self._saver.state_changed_at_ms = self._saver.state_changed_at_ms or self._clock.unix_ms()
                    self._wake.set()
                elif event.kind in (BackupRecord, VolumeCopy, Node):
                    self._wake.set()

    async def _step(self) -> float:
        await self._replan()
        return self._start_due() / 1000

    async def _replan(self) -> None:
        if names := await self._store.read_in_thread("", partial(records.outdated, self._store, self._clock.unix_ms())):
            with translate_errors("cannot plan backups"):
                await self._store.update(partial(records.replan, repositories=names), reason="backups", in_thread=True)

    def _start_due(self) -> int:
        """Starts the backups that are due, and returns the milliseconds until the next one is."""
        now_ms = self._clock.unix_ms()
        wait_ms = _IDLE_MS
        for record in sorted(self._store.all(BackupRecord), key=lambda record: record.due_at_unix_ms):
            repository = record.id if volume_of(record.id) else STATE
            if not record.due_at_unix_ms or repository in self._started:
                continue
            due_ms = record.due_at_unix_ms
            if record.id == STATE:
                due_ms = schedule.state_due_ms(record, self._saver.state_changed_at_ms)
            if due_ms > now_ms:
                wait_ms = min(wait_ms, due_ms - now_ms)
            elif not self._must_wait(record):
                self._started.add(repository)
                task = asyncio.create_task(self._save(repository), name="backup")
                self._tasks.add(task)
                task.add_done_callback(self._tasks.discard)
        return wait_ms

    def _must_wait(self, record: BackupRecord) -> bool:
        """Returns whether a due backup must wait, because its volume is locked or its node is known to be down."""
        if record.HasField("failure") and records.is_node_down(self._store, record.id):
            return True
        return any(copy.HasField("lock") for copy in usable_copies(self._store, volume_of(record.id)))

    async def _save(self, repository: str) -> None:
        try:
            with suppress(StepFailed), CancellationGuard():  # The record has the time of the next attempt.
                if volume := volume_of(repository):
                    group = await self._saver.find_group(volume)
                    await self._saver.save_group(group, report_nothing, only_if_due=True)
                else:
                    await self._saver.save_state(report_nothing)
        except Exception as error:  # nothing is on record, so the backup is still due
            background.report_error("backups", error)
            await asyncio.sleep(defaults.BACKUP_RETRY_MS / 1000)
        self._started.discard(repository)
        self._wake.set()


def is_worth_saving(event: Event) -> bool:
    """Returns whether a change to the cluster's state should be backed up soon, instead of with the hourly backup.

    Changes to standalone containers and by the autoscaler are left out, because they can happen all the time.
    """
    old, new = event.old, event.new
    item = new or old
    if event.kind not in _WORTH_SAVING or (isinstance(item, Service) and is_standalone(item)):
        return False
    if old is None or new is None:
        return True
    if isinstance(old, Service) and isinstance(new, Service) and was_autoscaled(old, new):
        return False
    read_fields = attrgetter(*_WORTH_SAVING[event.kind])
    return bool(read_fields(old) != read_fields(new))
