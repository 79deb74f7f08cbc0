"""Backs up volumes, images and the cluster's state, checks repositories, and records each outcome in the store.

Old backups are forgotten only after the new one has been recorded. A deposed leader cannot write to the store, so it
never deletes a backup.
"""

import asyncio
import io
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from weakref import WeakValueDictionary

from orch_manager.clock import Clock
from orch_manager.dispatcher.calls import NodeCallClient
from orch_manager.relay.image_copies import ImageCopies
from orch_manager.relay.reader import Reporter
from orch_manager.releases.local_images import local_images
from orch_manager.state.owners import owner_by_name
from orch_manager.state.volumes.backups import policy_of
from orch_manager.store.store import Store
from orch_manager.store.tables import cluster_of
from orch_manager.store.transaction import Transaction
from orch_manager.volumes.backups import records, schedule
from orch_manager.volumes.backups.base_images import base_images
from orch_manager.volumes.backups.generations import GenerationCheck
from orch_manager.volumes.backups.groups import backup_group
from orch_manager.volumes.backups.records import record_of
from orch_manager.volumes.backups.steps import BackupSteps, StepFailed, backup_call
from orch_manager.volumes.groups import VolumeGroup
from orch_model.backups.causes import TARGET_CAUSES, Cause
from orch_model.backups.repositories import IMAGES, STATE, repository_of, subject_of, volume_of
from orch_proto import defaults
from orch_proto.backups_pb2 import BackupCall, BackupRecord, BackupSettings, Retention, SavedBackup
from orch_proto.control_pb2 import BackupPart
from orch_proto.node_pb2 import Progress, RelayOutput
from orch_proto.objects_pb2 import Volume
from orch_rpc.backups import write_part
from orch_rpc.errors import FailedPrecondition, NotFound, OrchError
from orch_support import loggers

_log = loggers.get("backups")


class BackupSaver:
    """Runs backups and checks, one at a time for each repository. Its methods raise `OrchError`.

    Args:
        store: the cluster state.
        steps: reaches the nodes.
        calls: asks the nodes about their images.
        images: brings images to this manager's node.
        state_parts: returns the parts of the file of `orch backup save`.
        clock: gives every backup its time.
    """

    def __init__(
        self,
        store: Store,
        steps: BackupSteps,
        calls: NodeCallClient,
        images: ImageCopies,
        state_parts: Callable[[], AsyncIterator[BackupPart]],
        *,
        clock: Clock,
    ) -> None:
        self._store = store
        self._steps = steps
        self._calls = calls
        self._images = images
        self._state_parts = state_parts
        self._clock = clock
        #: The lock of each repository, and the permits for each node's backups, while they are in use.
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._node_permits: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()
        self._permits = asyncio.Semaphore(defaults.BACKUPS_AT_ONCE)
        self._checking = asyncio.Lock()
        self._generation = GenerationCheck(steps, clock)
        #: When the state first changed after its last backup began, or 0.
        self.state_changed_at_ms = 0
        #: The backups of the state that the target had after this leader's last one. Empty if that backup failed.
        self.known_states: Sequence[SavedBackup] = ()

    # ---- volumes -------------------------------------------------------------------------------------

    async def find_group(self, volume: str) -> VolumeGroup:
        """Returns the volumes that are saved with this one."""
        what = f"cannot back up volume {volume}"
        async with self._recording_failures(what, [repository_of(volume)]):
            # All of a team's volumes can be due at once, so their searches run one after another.
            owner = f"backups of {owner_by_name(self._store, Volume, volume)}"
            return await self._store.read_in_thread(owner, partial(backup_group, self._store, what, volume))

    async def save_group(self, group: VolumeGroup, report: Reporter, *, only_if_due: bool = False) -> None:
        """Backs up a group. With `only_if_due`, it is skipped if another backup has saved the group meanwhile."""
        what = f"cannot back up volume {', '.join(group.volumes)}"
        names = [repository_of(volume) for volume in group.volumes]
        policies = [each.backup for each in group.policies]
        replaced = FailedPrecondition(what, "a move or a restore is replacing its copy", "try again after that")
        node_permits = self._node_permits.setdefault(group.node_id, asyncio.Semaphore(defaults.BACKUPS_PER_NODE))
        async with (
            self._lock_repositories(report, *names),
            _expiring_permit(node_permits),
            _expiring_permit(self._permits),
            self._recording_failures(what, names) as settings,
        ):
            now_ms = self._clock.unix_ms()
            if only_if_due and not any(schedule.is_due(record_of(self._store, name), now_ms) for name in names):
                return
            if not group.is_current(self._store):
                raise replaced
            call = backup_call(settings, BackupCall.STEP_SAVE_VOLUMES, *names)
            call.description.CopyFrom(SavedBackup(team=group.team, group=group.volumes))
            call.max_pause_ms = min(each.max_pause_ms or defaults.BACKUP_MAX_PAUSE_MS for each in policies)
            saved = await self._save(what, settings, group.node_id, call, report)
            if not group.is_current(self._store):
                await self._discard(what, settings, saved)
                raise replaced
            await self._record(what, settings, saved, report)
            for name in names:
                await self._forget(settings, name, group.node_id, report, keep=schedule.retention(policies))

    async def _discard(self, what: str, settings: BackupSettings, saved: Sequence[SavedBackup]) -> None:
        """Forgets backups whose directories may have been replaced while they were read."""
        for backup in saved:
            call = backup_call(settings, BackupCall.STEP_FORGET, backup.repository)
            call.backup_ids.append(backup.id)
            await self._steps.run(what, self._steps.own_node_id, call)

    # ---- the state and its images --------------------------------------------------------------------

    async def save_state(self, report: Reporter) -> None:
        """Backs up the images that no registry has, and the state. The state is saved even if an image fails."""
        async with self._lock_repositories(report, STATE):
            self.state_changed_at_ms = 0
            images, bases, state = await self._read_state()
            saving_images = asyncio.create_task(self._save_images(images, report), name="backup-images")
            try:
                await asyncio.wait([saving_images], timeout=defaults.BACKUP_PERMIT_MS / 1000)
                settings, states = await self._save_state(images, bases, state, report)
                while not saving_images.done():  # large images can take hours, and the state keeps changing
                    await asyncio.wait([saving_images], timeout=defaults.BACKUP_PERMIT_MS / 1000)
                    images, bases, state = await self._read_state()
                    settings, states = await self._save_state(images, bases, state, report)
            finally:
                saving_images.cancel()
                await asyncio.gather(saving_images, return_exceptions=True)
            needed = set(images).union(*(each.image_ids for each in states))
            unneeded = [backup.id for backup in saving_images.result() if needed.isdisjoint(backup.image_ids)]
            if states and unneeded and schedule.is_prune_due(record_of(self._store, IMAGES), self._clock.unix_ms()):
                async with self._lock_repositories(report, IMAGES):
                    await self._forget(settings, IMAGES, self._steps.own_node_id, report, backup_ids=unneeded)

    async def _read_state(self) -> tuple[dict[str, str], dict[str, str], bytes]:
        """Returns the images that the state needs, the `base_images` among them, and its file."""
        images = await self._needed_images()
        file = io.BytesIO()
        async for part in self._state_parts():
            write_part(file, part)
        images |= await self._needed_images()  # a deploy may have come just before the snapshot
        bases = await base_images(self._calls, images)
        return {image_id: name for name, image_id in bases.items()} | images, bases, file.getvalue()

    async def _save_state(
        self, image_ids: Iterable[str], bases: Mapping[str, str], state: bytes, report: Reporter
    ) -> tuple[BackupSettings, list[SavedBackup]]:
        """Saves the state and applies its retention. Returns the target, and the backups of the state that remain."""
        what = "cannot back up the cluster's state"
        node_id = self._steps.own_node_id
        known, self.known_states = self.known_states, ()
        async with self._recording_failures(what, [STATE]) as settings:
            call = backup_call(settings, BackupCall.STEP_SAVE_STATE, STATE)
            call.description.image_ids.extend(sorted(image_ids))
            call.description.base_images.extend(f"{name}@{image_id}" for name, image_id in bases.items())
            try:
                saved = await self._save(what, settings, node_id, call, report, data=state)
            except StepFailed as error:
                if error.cause in (Cause.MISSING, Cause.DAMAGED):  # only that command creates this repository
                    advice = f"{error.advice}; if `state` is gone from the target, repeat orch backup target set URL"
                    cause = Cause.UNREACHABLE if error.cause is Cause.MISSING else error.cause
                    raise StepFailed(what, error.why, advice, cause) from error
                raise
        previous = record_of(self._store, STATE).last
        await self._record(what, settings, saved, report)
        states = await self._forget(settings, STATE, node_id, report, keep=schedule.retention([schedule.STATE_POLICY]))
        if _has_other_writer(previous, [*known, *saved], states):
            why = "another cluster writes to the same target, so a restore may bring back that cluster's data"
            advice = "erase one cluster or give it another target, then run: orch backup run && orch backup check"
            await records.write(self._store, what, settings, partial(_set_damage, STATE, StepFailed(what, why, advice)))
        self.known_states = states
        return settings, states

    async def _needed_images(self) -> dict[str, str]:
        """Returns the name of each image, by ID."""
        return await self._store.read_in_thread("", partial(local_images, self._store))

    async def _save_images(self, images: Mapping[str, str], report: Reporter) -> list[SavedBackup]:
        """Saves the images that the target lacks, and returns all that it has."""
        what = "cannot back up the images"
        if not images and self._store.get(BackupRecord, IMAGES) is None:
            return []
        async with self._lock_repositories(report, IMAGES), self._recording_failures(what, [IMAGES]) as settings:
            backups = await self._steps.list_backups(what, settings, IMAGES)
            present = {image_id for backup in backups for image_id in backup.image_ids}
            failures = []
            for image_id in sorted(images.keys() - present):
                try:
                    backups += await self._save_image(what, settings, images[image_id], image_id, report)
                    report(RelayOutput(saved=backups[-1]))
                except OrchError as error:
                    advice = error.advice or "build or load the image again, and then run: orch backup run"
                    cause = error.cause if isinstance(error, StepFailed) else Cause.OTHER
                    failures.append(StepFailed(what, f"{images[image_id]}: {error.why or error.what}", advice, cause))
            if failures:
                raise failures[0]

        def write(transaction: Transaction) -> None:
            record = record_of(transaction, IMAGES)
            if backups:
                transaction.save(schedule.succeeded(record, backups[-1], None, transaction.now_unix_ms))
            elif transaction.get(BackupRecord, IMAGES):
                transaction.delete(BackupRecord, IMAGES)

        await records.write(self._store, what, settings, write)
        return backups

    async def _save_image(
        self, what: str, settings: BackupSettings, name: str, image_id: str, report: Reporter
    ) -> list[SavedBackup]:
        node_id = self._steps.own_node_id
        await self._images.bring(node_id, image_id, name)
        call = backup_call(settings, BackupCall.STEP_SAVE_IMAGE, IMAGES)
        call.description.image_ids.append(image_id)
        return await self._save(what, settings, node_id, call, report)

    # ---- checks --------------------------------------------------------------------------------------

    async def check(self, repository: str, report: Reporter) -> None:
        """Reads a whole repository. Damage stays on record until a check finds none."""
        what = f"the check of the backups of {subject_of(repository)} failed"
        async with self._lock_for_check(repository):
            settings = records.require_settings(self._store, what)
            try:
                await self._verify(what, settings, repository, report)
            except StepFailed as error:
                if error.cause is Cause.DAMAGED:
                    await records.write(self._store, what, settings, partial(_set_damage, repository, error))
                raise
            await records.write(self._store, what, settings, partial(_set_damage, repository, None))

    @asynccontextmanager
    async def _lock_for_check(self, repository: str) -> AsyncIterator[None]:
        """Takes both a repository's lock and the lock that allows one check at a time.

        It never keeps one lock while it waits for the other, so a long backup does not delay the checks of other
        repositories, and a long check does not delay their backups.
        """
        lock = self._locks.setdefault(repository, asyncio.Lock())
        while True:
            async with lock:
                if not self._checking.locked():
                    async with self._checking:
                        yield
                    return
            async with self._checking:
                if not lock.locked():
                    async with lock:
                        yield
                    return

    async def _verify(self, what: str, settings: BackupSettings, repository: str, report: Reporter) -> None:
        record = record_of(self._store, repository)
        if backups := await self._steps.list_backups(what, settings, repository):
            call = backup_call(settings, BackupCall.STEP_CHECK, repository)
            await self._steps.run(what, self._steps.own_node_id, call, report)
            report(RelayOutput(saved=backups[-1]))
        elif not record.HasField("last") and not record.HasField("damage"):
            raise NotFound(what, "the target has none", "see orch backup ls")
        elif volume_of(repository) and policy_of(self._store, volume_of(repository)) is None:
            # Deleting its repository is the way to get rid of a removed volume's backups.
            await records.write(self._store, what, settings, lambda each: each.delete(BackupRecord, repository))
            report(RelayOutput(warning=f"the target no longer has backups of {subject_of(repository)}"))
        else:
            advice = "bring them back, or make new ones with orch backup run; then repeat orch backup check"
            raise StepFailed(what, "they are missing from the target", advice, Cause.DAMAGED)

    # ---- shared steps --------------------------------------------------------------------------------

    @asynccontextmanager
    async def _lock_repositories(self, report: Reporter, *names: str) -> AsyncIterator[None]:
        """Locks repositories. To avoid deadlocks, callers lock the state before the images, and volumes by name."""
        async with AsyncExitStack() as stack:
            for name in names:
                lock = self._locks.setdefault(name, asyncio.Lock())
                if lock.locked():
                    waiting = Progress(text="Waiting for a backup or check that is under way")
                    report(RelayOutput(progress=waiting))
                await stack.enter_async_context(lock)
            yield

    @asynccontextmanager
    async def _recording_failures(self, what: str, repositories: Sequence[str]) -> AsyncIterator[BackupSettings]:
        """Yields the target to write to, and records a step that fails."""
        settings = records.writable_settings(self._store, what)
        try:
            yield settings
        except StepFailed as error:
            _log.warning("backup.failed", repositories=",".join(repositories), reason=error.why)
            await records.write(self._store, what, settings, partial(_set_failure, repositories, error))
            raise

    async def _save(
        self,
        what: str,
        settings: BackupSettings,
        node_id: str,
        call: BackupCall,
        report: Reporter,
        *,
        data: bytes = b"",
    ) -> list[SavedBackup]:
        """Has a node save a backup in each repository of a call, and returns those backups.

        The node's answer is not trusted: it must name exactly those repositories, and the leader corrects its team and
        time. A backup that was dated in the future would postpone the next one.
        """
        await self._generation.require_newest(what, settings)
        call.description.generation = settings.generation
        call.description.time_unix_ms = self._clock.unix_ms()
        saved = await self._steps.run(what, node_id, call, report, data)
        if sorted(each.repository for each in saved) != sorted(each.name for each in call.repositories):
            raise StepFailed(what, "the node did not save what it was asked to", "check the log of its orchd")
        now_ms = self._clock.unix_ms()
        for backup in saved:
            backup.team = call.description.team
            backup.time_unix_ms = min(max(backup.time_unix_ms, call.description.time_unix_ms), now_ms)
        return saved

    async def _record(
        self, what: str, settings: BackupSettings, saved: Sequence[SavedBackup], report: Reporter
    ) -> None:
        def write(transaction: Transaction) -> None:
            for backup in saved:
                record = record_of(transaction, backup.repository)
                policy = records.policy_in_force(transaction, record)
                transaction.save(schedule.succeeded(record, backup, policy, transaction.now_unix_ms))

        await records.write(self._store, what, settings, write)
        for backup in saved:
            _log.info("backup.saved", repository=backup.repository, bytes=backup.size_bytes, pause_ms=backup.pause_ms)
            report(RelayOutput(saved=backup))

    async def _forget(
        self,
        settings: BackupSettings,
        repository: str,
        node_id: str,
        report: Reporter,
        *,
        keep: Retention | None = None,
        backup_ids: Iterable[str] = (),
    ) -> list[SavedBackup]:
        """Applies the retention policy. Returns the remaining backups, or an empty list if it was not applied."""
        what = f"cannot remove old backups of {subject_of(repository)}"
        record = record_of(self._store, repository)
        # In a damaged repository, an old backup may be the only intact one. Writes by another cluster are recorded as
        # damage to the state, but affect every repository.
        if record.HasField("damage") or record_of(self._store, STATE).HasField("damage"):
            return []
        call = backup_call(settings, BackupCall.STEP_FORGET, repository)
        prune = schedule.is_prune_due(record, self._clock.unix_ms())
        call.MergeFrom(BackupCall(keep=keep, backup_ids=backup_ids, prune=prune))
        call.kept_until_unix_ms = record.kept_until_unix_ms
        call.min_age_ms = cluster_of(self._store).spec.backup_min_age_ms or defaults.BACKUP_MIN_AGE_MS
        call.description.CopyFrom(SavedBackup(time_unix_ms=self._clock.unix_ms(), team=record.last.team))
        try:
            left = await self._steps.run(what, node_id, call)
        except StepFailed as error:
            report(RelayOutput(warning=warning_of(error)))
            await records.write(self._store, what, settings, partial(_set_retention_failure, repository, error))
            return []
        if prune:
            await records.write(self._store, what, settings, partial(_set_pruned, repository))
        return left


@asynccontextmanager
async def _expiring_permit(permits: asyncio.Semaphore) -> AsyncIterator[None]:
    """Waits until few enough backups are running. A long backup stops counting, so that it starves no other."""
    await permits.acquire()
    expiry = asyncio.create_task(asyncio.sleep(defaults.BACKUP_PERMIT_MS / 1000), name="backup-permit")
    expiry.add_done_callback(lambda _: permits.release())
    try:
        yield
    finally:
        expiry.cancel()


def warning_of(error: OrchError) -> str:
    """Formats an error as a one-line warning."""
    return f"{error.what}: {error.why}; {error.advice}".rstrip(":; ")


def _has_other_writer(previous: SavedBackup, known: Sequence[SavedBackup], states: Sequence[SavedBackup]) -> bool:
    """Returns whether an unknown state has appeared since the previous one, as after a wrongly forced resume."""
    known_ids = {state.id for state in known}
    if previous.id not in known_ids:  # an interrupted attempt of this cluster may have left one
        return False
    # The node of a deposed leader may have finished an earlier one.
    return any(state.id not in known_ids and state.time_unix_ms > previous.time_unix_ms for state in states)


def _set_failure(repositories: Sequence[str], error: StepFailed, transaction: Transaction) -> None:
    for name in repositories:
        record = schedule.failed(record_of(transaction, name), error.why, error.advice, transaction.now_unix_ms)
        record.failure.code = error.cause
        if records.is_node_down(transaction, name):  # The runner waits for the node, and then needs no backoff.
            record = schedule.due_now(record, transaction.now_unix_ms)
        transaction.save(record)


def _set_retention_failure(repository: str, error: StepFailed, transaction: Transaction) -> None:
    """Records that old backups could not be removed. The new backup is complete, so it is not retried."""
    record = record_of(transaction, repository)
    why = f"it was saved, but old backups cannot be removed: {error.why}"
    record.failure.CopyFrom(schedule.continued(record.failure, why, error.advice, transaction.now_unix_ms))
    record.failure.code = error.cause if error.cause in TARGET_CAUSES else Cause.RETENTION
    record.due_at_unix_ms = record.due_at_unix_ms or record_of(transaction, STATE).due_at_unix_ms
    transaction.save(record)


def _set_damage(repository: str, error: StepFailed | None, transaction: Transaction) -> None:
    record = record_of(transaction, repository)
    if error is not None:
        record.damage.CopyFrom(schedule.continued(record.damage, error.why, error.advice, transaction.now_unix_ms))
        transaction.save(record)
    elif record.HasField("damage"):
        record.ClearField("damage")
        transaction.save(record)


def _set_pruned(repository: str, transaction: Transaction) -> None:
    record = record_of(transaction, repository)
    record.pruned_at_unix_ms = transaction.now_unix_ms
    transaction.save(record)
