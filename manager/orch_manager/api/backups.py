"""The API handlers that list, run and check backups for a client."""

from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from functools import partial

from orch_manager.authorization.ownership import out_of_scope
from orch_manager.clock import Clock
from orch_manager.state.volumes.copies import has_current_copy
from orch_manager.store.request_threads import in_thread
from orch_manager.store.store import Store
from orch_manager.volumes.backups import records
from orch_manager.volumes.backups.commands import CommandOutputs, check_all, save_all
from orch_manager.volumes.backups.saver import BackupSaver
from orch_manager.volumes.backups.steps import BackupSteps
from orch_manager.volumes.backups.target import TargetChanges
from orch_manager.volumes.backups.visibility import filled_repositories, is_visible, visible_records, visible_volumes
from orch_manager.volumes.operations.runner import OperationRun, OperationRunner
from orch_model.backups.repositories import IMAGES, STATE, repository_of, subject_of, volume_of
from orch_model.volumes.drivers import VOLUME_NAME
from orch_proto import defaults
from orch_proto.backups_pb2 import BackupSelection, ListBackupsResponse
from orch_proto.node_pb2 import RelayOutput, RelayResult
from orch_proto.objects_pb2 import Operation
from orch_rpc.authorization import calling_as, current_call
from orch_rpc.callers import ANONYMOUS
from orch_rpc.errors import InvalidArgument, ResourceExhausted
from orch_support.fair_share import FairPermits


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
        if not is_visible(self._store, repository):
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
            for name in await in_thread(self._store, partial(visible_volumes, self._store)):
                if has_current_copy(self._store, name):
                    volumes.append(name)
                else:
                    yield RelayOutput(warning=f"volume {name} has no data to back up; see orch volume ls")
        record = Operation(kind=Operation.KIND_BACKUP, volumes=selection.volumes)
        async for output in self._follow(what, record, partial(save_all, self.saver, volumes)):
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
            repositories = await in_thread(self._store, partial(filled_repositories, self._store))
        record = Operation(kind=Operation.KIND_CHECK, volumes=selection.volumes)
        async for output in self._follow(what, record, partial(check_all, self.saver, repositories)):
            yield output

    async def _follow(
        self, what: str, record: Operation, work: Callable[[CommandOutputs], Awaitable[None]]
    ) -> AsyncGenerator[RelayOutput]:
        """Runs `work` as an operation, and yields the outputs that it reports and then a final result.

        If any step has failed, the first error is raised instead of yielding the result.
        """
        caller = current_call().caller

        async def run_as_leader(run: OperationRun) -> None:
            calling_as(ANONYMOUS)  # Even a team's backup saves the state, which is not the team's.
            outputs = CommandOutputs(caller.team, run.report)
            with self._permits.acquire(caller.share, _too_many(what)):
                await work(outputs)
            if outputs.first_error is not None:
                raise outputs.first_error

        run = await self._runner.start(what, record, run_as_leader)
        yield RelayOutput(operation_id=run.id)
        async for output in run.follow():
            yield output
        yield RelayOutput(result=RelayResult())


def _require_names(what: str, volumes: Sequence[str]) -> None:
    for name in volumes:
        if not VOLUME_NAME.fullmatch(name):
            raise InvalidArgument(what, f"{name!r} is not a valid volume name", "see orch backup ls")


def _too_many(what: str) -> ResourceExhausted:
    return ResourceExhausted(what, "too many backup commands are in progress", "try again when they have finished")
