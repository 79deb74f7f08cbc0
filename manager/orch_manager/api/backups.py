"""The API handlers that list, run and check backups for a client."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial

from orch_manager.authorization.ownership import is_name_visible, out_of_scope
from orch_manager.clock import Clock
from orch_manager.relay.reader import Reporter, report_nothing
from orch_manager.state.volumes.copies import has_current_copy
from orch_manager.store.request_threads import in_thread
from orch_manager.store.store import Store
from orch_manager.store.tables import StoreReader, cluster_of
from orch_manager.volumes.backups import records
from orch_manager.volumes.backups.saver import BackupSaver, warning_of
from orch_manager.volumes.backups.steps import BackupSteps
from orch_manager.volumes.backups.target import TargetChanges
from orch_manager.volumes.groups import VolumeGroup
from orch_manager.volumes.operations.runner import OperationRun, OperationRunner
from orch_model.backups.recovery_mode import is_in_recovery_mode
from orch_model.backups.repositories import IMAGES, STATE, repository_of, subject_of, volume_of
from orch_model.status.backup_problems import is_overdue
from orch_model.volumes.drivers import VOLUME_NAME
from orch_proto import defaults
from orch_proto.backups_pb2 import BackupRecord, BackupSelection, ListBackupsResponse
from orch_proto.node_pb2 import RelayOutput, RelayResult
from orch_proto.objects_pb2 import Operation, Volume
from orch_rpc.authorization import calling_as, current_call
from orch_rpc.callers import ANONYMOUS
from orch_rpc.errors import InvalidArgument, OrchError, ResourceExhausted
from orch_support.cancellation import CancellationGuard, first_error_group
from orch_support.fair_share import FairPermits


class _Outputs:
    """Passes a backup command's outputs on to its operation, and remembers its first error.

    If the caller is a member of a team, reports of other owners' saved backups are dropped.
    """

    def __init__(self, team: str, send: Reporter) -> None:
        self.team = team
        self._send = send
        self.first_error: OrchError | None = None

    def report(self, output: RelayOutput) -> None:
        if not output.HasField("saved") or self.team in ("", output.saved.team):
            self._send(output)

    @contextmanager
    def noting_errors(self) -> Iterator[None]:
        """Catches an `OrchError` in the block, so that the command can continue with its next item.

        The first error is kept, to be raised when the command ends. Later errors are sent to the client as warnings.
        """
        try:
            with CancellationGuard():
                yield
        except OrchError as error:
            if self.first_error is None:
                self.first_error = error
            else:
                self.report(RelayOutput(warning=warning_of(error)))


class BackupApi:
    """Handles the API calls that list, run and check backups. It runs on the leader."""

    def __init__(
        self, store: Store, steps: BackupSteps, saver: BackupSaver, runner: OperationRunner, clock: Clock
    ) -> None:
        self._store = store
        self._steps = steps
        self.saver = saver
        self._runner = runner
        self._permits = FairPermits(defaults.BACKUP_COMMANDS)
        self.target = TargetChanges(store, steps, clock)

    async def list_backups(self, repository: str) -> ListBackupsResponse:
        """Returns the backup records that the caller may see, or one repository's record and its backups.

        A repository holds the backups of one volume, of the cluster's state or of images, and its record summarises
        them in the store. If `repository` is empty, only the records are listed and the backup target is not contacted.
        """
        visible = await in_thread(self._store, partial(visible_records, self._store))
        if not repository:
            return ListBackupsResponse(records=visible)
        what = f"cannot list the backups of {subject_of(repository)}"
        caller = current_call().caller
        if repository not in (STATE, IMAGES):
            _require_names(what, [volume_of(repository)])
        if not _is_visible(self._store, repository):
            raise out_of_scope(caller.team, subject_of(repository))
        settings = records.require_settings(self._store, what)
        warnings: list[str] = []
        with self._permits.acquire(caller.share, _too_many(what)):
            backups = await self._steps.list_backups(what, settings, repository, warnings)
        return ListBackupsResponse(
            records=[record for record in visible if record.id == repository],
            backups=[backup for backup in backups if caller.team in ("", backup.team)],
            warnings=warnings,
        )

    async def run(self, selection: BackupSelection) -> AsyncGenerator[RelayOutput]:
        """Backs up the selected volumes and then the cluster's state, and yields progress and results.

        An empty selection means all volumes with a backup policy that the caller may see. The backup continues if the
        client disconnects.
        """
        what = "cannot run backups"
        _require_names(what, selection.volumes)
        records.writable_settings(self._store, what)
        volumes = list(selection.volumes)
        if not volumes:
            for name in await in_thread(self._store, partial(_visible_volumes, self._store)):
                if has_current_copy(self._store, name):
                    volumes.append(name)
                else:
                    yield RelayOutput(warning=f"volume {name} has no data to back up; see orch volume ls")
        record = Operation(kind=Operation.KIND_BACKUP, volumes=selection.volumes)
        async for output in self._follow(what, record, partial(self._save, volumes)):
            yield output

    async def check(self, selection: BackupSelection) -> AsyncGenerator[RelayOutput]:
        """Verifies the backup repositories of the selected volumes, and yields progress and results.

        An empty selection means all repositories that the caller may see and that should contain backups.
        """
        what = "cannot check backups"
        _require_names(what, selection.volumes)
        records.require_settings(self._store, what)
        repositories = [repository_of(name) for name in dict.fromkeys(selection.volumes)]
        if not repositories:
            repositories = await in_thread(self._store, partial(_filled_repositories, self._store))
        record = Operation(kind=Operation.KIND_CHECK, volumes=selection.volumes)
        async for output in self._follow(what, record, partial(self._check, repositories)):
            yield output

    async def _save(self, volumes: Sequence[str], outputs: _Outputs) -> None:
        async def save(group: VolumeGroup) -> None:
            with outputs.noting_errors():
                await self.saver.save_group(group, outputs.report)

        # The groups are saved concurrently, so that a slow one holds up no other. `save_group` applies the limits.
        tried: set[str] = set()
        async with first_error_group() as tasks:
            for volume in volumes:
                if volume not in tried:
                    with outputs.noting_errors():
                        group = await self.saver.find_group(volume)
                        tried.update(group.volumes)
                        tasks.create_task(save(group), name="backup")
        if not tried and (volumes or outputs.team):
            return
        # The backups of the state and the images cover the whole cluster, so their outputs are discarded if the caller
        # is a member of a team.
        audience = _Outputs("", report_nothing) if outputs.team else outputs
        with audience.noting_errors():
            await self.saver.save_state(audience.report)

    async def _check(self, repositories: Sequence[str], outputs: _Outputs) -> None:
        for repository in repositories:
            with outputs.noting_errors():
                await self.saver.check(repository, outputs.report)

    async def _follow(
        self, what: str, record: Operation, work: Callable[[_Outputs], Awaitable[None]]
    ) -> AsyncGenerator[RelayOutput]:
        """Runs `work` as an operation, and yields the outputs that it reports and then a final result.

        If any step has failed, the first error is raised instead of yielding the result.
        """
        caller = current_call().caller

        async def run_as_leader(run: OperationRun) -> None:
            calling_as(ANONYMOUS)  # Even a team's backup saves the state, which is not the team's.
            outputs = _Outputs(caller.team, run.report)
            with self._permits.acquire(caller.share, _too_many(what)):
                await work(outputs)
            if outputs.first_error is not None:
                raise outputs.first_error

        run = await self._runner.start(what, record, run_as_leader)
        yield RelayOutput(operation_id=run.id)
        async for output in run.follow():
            yield output
        yield RelayOutput(result=RelayResult())


def visible_records(reader: StoreReader) -> list[BackupRecord]:
    """Returns the backup records that the current caller may see, sorted by ID.

    A volume's name may have belonged to another team before, so a team member sees a record only if its last backup, if
    any, also belongs to that team.
    """
    team = current_call().caller.team
    named = (record for record in reader.all(BackupRecord) if _is_visible(reader, record.id))
    owned = (record for record in named if not record.HasField("last") or team in ("", record.last.team))
    return sorted(owned, key=lambda record: record.id)


def troubled_records(reader: StoreReader, now_ms: int) -> list[BackupRecord]:
    """Returns the backup records that the caller may see and that report a failure, damage or a late backup."""
    return [
        record
        for record in visible_records(reader)
        if record.HasField("failure") or record.HasField("damage") or is_overdue(record, now_ms)
    ]


def _visible_volumes(reader: StoreReader) -> list[str]:
    return [name for name in records.protected_volumes(reader) if is_name_visible(reader, Volume, name)]


def _filled_repositories(reader: StoreReader) -> list[str]:
    """Returns the names of the repositories that the caller may see and that should contain backups."""
    names = {record.id for record in visible_records(reader) if record.HasField("last") or record.HasField("damage")}
    # The cluster has been restored. Its state predates the backup that it came from, so it may have no record of that
    # backup.
    if is_in_recovery_mode(cluster_of(reader)) and _is_visible(reader, STATE):
        names.add(STATE)
    return sorted(names)


def _is_visible(reader: StoreReader, repository: str) -> bool:
    volume = volume_of(repository)
    return is_name_visible(reader, Volume, volume) if volume else not current_call().caller.team


def _require_names(what: str, volumes: Sequence[str]) -> None:
    for name in volumes:
        if not VOLUME_NAME.fullmatch(name):
            raise InvalidArgument(what, f"{name!r} is not a valid volume name", "see orch backup ls")


def _too_many(what: str) -> ResourceExhausted:
    return ResourceExhausted(what, "too many backup commands are in progress", "try again when they have finished")
