"""Does the work of `orch backup run` and `orch backup check`, which continue after an item has failed."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from orch_manager.relay.reader import Reporter, report_nothing
from orch_manager.volumes.backups.saver import BackupSaver, warning_of
from orch_manager.volumes.groups import VolumeGroup
from orch_proto.node_pb2 import RelayOutput
from orch_rpc.errors import OrchError
from orch_support.cancellation import CancellationGuard, first_error_group


class CommandOutputs:
    """Passes a backup command's outputs on to its operation, and remembers its first error.

    If the caller is a member of a team, reports of other owners' saved backups are dropped.
    """

    def __init__(self, team: str, send: Reporter) -> None:
        self.team = team
        self._send = send
        self.first_error: OrchError | None = None

    def report(self, output: RelayOutput) -> None:
        """Passes an output on, if the caller may see it."""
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


async def save_all(saver: BackupSaver, volumes: Sequence[str], outputs: CommandOutputs) -> None:
    """Backs up the groups of some volumes, and then the cluster's state."""

    async def save(group: VolumeGroup) -> None:
        with outputs.noting_errors():
            await saver.save_group(group, outputs.report)

    # The groups are saved concurrently, so that a slow one holds up no other. `save_group` applies the limits.
    tried: set[str] = set()
    async with first_error_group() as tasks:
        for volume in volumes:
            if volume not in tried:
                with outputs.noting_errors():
                    group = await saver.find_group(volume)
                    tried.update(group.volumes)
                    tasks.create_task(save(group), name="backup")
    if not tried and (volumes or outputs.team):
        return
    # The backups of the state and the images cover the whole cluster, so their outputs are discarded if the caller
    # is a member of a team.
    audience = CommandOutputs("", report_nothing) if outputs.team else outputs
    with audience.noting_errors():
        await saver.save_state(audience.report)


async def check_all(saver: BackupSaver, repositories: Sequence[str], outputs: CommandOutputs) -> None:
    """Checks repositories, one after another."""
    for repository in repositories:
        with outputs.noting_errors():
            await saver.check(repository, outputs.report)
