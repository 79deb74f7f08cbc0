"""The handle for backups to a target outside the cluster."""

from __future__ import annotations

import builtins
from collections.abc import Callable, Sequence
from contextlib import aclosing
from typing import Any, Final

from orch._connection.connection import Connection
from orch._connection.notices import Notice
from orch._images.transfer import OnProgress, report_progress
from orch_model.backups.repositories import STATE, repository_of
from orch_proto import backups_pb2 as backups
from orch_proto.backups_pb2 import BackupRecord, BackupTarget, BackupTargetResponse, SavedBackup
from orch_rpc.errors import rpc_errors

#: For calls that contact the target. The leader ends each step itself, and knows better what went wrong.
TARGET_TIMEOUT_S: Final = 600.0
OnSaved = Callable[[SavedBackup], None] | None


class Backups:
    """The backups of volumes, the cluster's state and local images. `Volumes.restore` brings a volume back."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    async def target(self, *, with_key: bool = False) -> BackupTargetResponse:
        """Returns the target's URL, which is empty if there is none, and on request the recovery key."""
        with rpc_errors("show the backup target"):
            return await self._connection.control.GetBackupTarget(backups.GetBackupTargetRequest(with_key=with_key))

    async def set_target(self, target: BackupTarget, *, recovery_key: str = "") -> BackupTargetResponse:
        """Tests a target from every ready node and stores it. The response has the recovery key if that is new.

        Args:
            target: its URL and credentials.
            recovery_key: the key of the backups that the target already has.

        Raises:
            OrchError: a node cannot use the target. Nothing has changed.
        """
        request = backups.SetBackupTargetRequest(target=target, recovery_key=recovery_key)
        with rpc_errors("set the backup target"):
            return await self._connection.control.SetBackupTarget(request, timeout=TARGET_TIMEOUT_S)

    async def remove_target(self) -> None:
        """Makes the cluster forget the target and the recovery key. The backups stay at the target.

        Raises:
            FailedPrecondition: a volume still asks for backups.
        """
        with rpc_errors("remove the backup target"):
            await self._connection.control.SetBackupTarget(backups.SetBackupTargetRequest())

    async def records(self) -> builtins.list[BackupRecord]:
        """Returns the last backup, the next one and any failure of each repository, without contacting the target."""
        with rpc_errors("list the backups"):
            return list((await self._connection.control.ListBackups(backups.ListBackupsRequest())).records)

    async def list(self, volume: str = "") -> builtins.list[SavedBackup]:
        """Returns the backups that the target has of a volume, or without one of the state, oldest first."""
        request = backups.ListBackupsRequest(repository=repository_of(volume) if volume else STATE)
        with rpc_errors(f"list the backups of {volume or 'the state'}"):
            response = await self._connection.control.ListBackups(request, timeout=TARGET_TIMEOUT_S)
        for warning in response.warnings:
            self._connection.on_notice(Notice(warning, is_warning=True))
        return list(response.backups)

    async def run(
        self, volumes: Sequence[str] = (), *, on_progress: OnProgress = None, on_saved: OnSaved = None
    ) -> builtins.list[SavedBackup]:
        """Backs up now, and returns the new backups. They continue if the call is cancelled.

        Args:
            volumes: by default all that have a policy and belong to the caller.
            on_progress: receives the progress.
            on_saved: receives each backup when it is complete, also if another fails.

        Raises:
            OrchError: the first failure, after everything was tried. Further ones are notices.
        """
        with rpc_errors("back up"):
            outputs = self._connection.control.RunBackups(backups.BackupSelection(volumes=volumes))
            return await self._follow(outputs, on_progress, on_saved)

    async def check(
        self, volumes: Sequence[str] = (), *, on_progress: OnProgress = None, on_checked: OnSaved = None
    ) -> builtins.list[SavedBackup]:
        """Reads and verifies repositories, and returns the newest backup of each. Otherwise it works like `run`."""
        with rpc_errors("check the backups"):
            outputs = self._connection.control.CheckBackups(backups.BackupSelection(volumes=volumes))
            return await self._follow(outputs, on_progress, on_checked)

    async def resume(self, *, force: bool = False) -> bool:
        """Ends the pause of backups and schedules after a restore of the cluster. Returns whether they were paused.

        Raises:
            FailedPrecondition: the target cannot be written, or another cluster may use it and `force` is not set.
        """
        request = backups.ResumeBackupsRequest(force=force)
        with rpc_errors("resume the backups"):
            return (await self._connection.control.ResumeBackups(request, timeout=TARGET_TIMEOUT_S)).was_paused

    async def _follow(self, outputs: Any, on_progress: OnProgress, on_saved: OnSaved) -> builtins.list[SavedBackup]:
        saved = []
        async with aclosing(outputs):
            async for output in outputs:
                if output.HasField("saved"):
                    saved.append(output.saved)
                    if on_saved:
                        on_saved(output.saved)
                elif output.warning:
                    self._connection.on_notice(Notice(output.warning, is_warning=True))
                else:
                    report_progress(output, on_progress)
        return saved
