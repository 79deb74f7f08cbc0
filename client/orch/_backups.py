"""The `client.backups` handle, which manages backups to a target outside the cluster."""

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

#: The timeout of calls that contact the backup target. It is generous because the leader times out each step, and the
#: leader's error says more than ours could.
TARGET_TIMEOUT_S: Final = 600.0
type OnSaved = Callable[[SavedBackup], None] | None


class Backups:
    """Manages the backups of volumes, of the cluster's state and of local images.

    Backups are stored in restic repositories at the backup target: a bucket, SFTP server or shared directory outside
    the cluster. To restore a volume, use `Volumes.restore`.
    """

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    async def target(self, *, with_key: bool = False) -> BackupTargetResponse:
        """Returns the URL of the backup target, which is empty if no target is set.

        With `with_key`, the response also contains the recovery key, which decrypts the backups.
        """
        with rpc_errors("show the backup target"):
            return await self._connection.control.GetBackupTarget(backups.GetBackupTargetRequest(with_key=with_key))

    async def set_target(self, target: BackupTarget, *, recovery_key: str = "") -> BackupTargetResponse:
        """Sets the backup target, after testing that every ready node can use it.

        Args:
            target: the target's URL and credentials.
            recovery_key: the key that decrypts the existing backups, if the target already contains some.

        Returns:
            The stored target, and the recovery key if a new key was generated.

        Raises:
            OrchError: a node cannot use the target. Nothing has changed.
        """
        request = backups.SetBackupTargetRequest(target=target, recovery_key=recovery_key)
        with rpc_errors("set the backup target"):
            return await self._connection.control.SetBackupTarget(request, timeout=TARGET_TIMEOUT_S)

    async def remove_target(self) -> None:
        """Removes the backup target and the recovery key from the cluster's settings.

        The backups themselves stay at the target.

        Raises:
            FailedPrecondition: a volume still has a backup policy.
        """
        with rpc_errors("remove the backup target"):
            await self._connection.control.SetBackupTarget(backups.SetBackupTargetRequest())

    async def records(self) -> builtins.list[BackupRecord]:
        """Returns the status of each backup repository: its last backup, its next backup and any failure.

        The managers answer from their own records, without contacting the backup target.
        """
        with rpc_errors("list the backups"):
            return list((await self._connection.control.ListBackups(backups.ListBackupsRequest())).records)

    async def list(self, volume: str = "") -> builtins.list[SavedBackup]:
        """Lists a volume's backups at the backup target, oldest first.

        Without `volume`, it lists the backups of the cluster's state.
        """
        request = backups.ListBackupsRequest(repository=repository_of(volume) if volume else STATE)
        with rpc_errors(f"list the backups of {volume or 'the state'}"):
            response = await self._connection.control.ListBackups(request, timeout=TARGET_TIMEOUT_S)
        for warning in response.warnings:
            self._connection.on_notice(Notice(warning, is_warning=True))
        return list(response.backups)

    async def run(
        self, volumes: Sequence[str] = (), *, on_progress: OnProgress = None, on_saved: OnSaved = None
    ) -> builtins.list[SavedBackup]:
        """Runs backups immediately, waits for them to finish and returns the new backups.

        Cancelling the call does not stop the backups; see `Operations`.

        Args:
            volumes: the names of the volumes to back up. The default is all of the caller's volumes that have a backup
                policy, and for an administrator also the cluster's state and the local images.
            on_progress: called with the progress of the transfers.
            on_saved: called with each backup as it completes, even if another backup fails.

        Raises:
            OrchError: the first failure, raised after every backup has been attempted. Later failures are reported as
                notices.
        """
        with rpc_errors("back up"):
            outputs = self._connection.control.RunBackups(backups.BackupSelection(volumes=volumes))
            return await self._follow(outputs, on_progress, on_saved)

    async def check(
        self, volumes: Sequence[str] = (), *, on_progress: OnProgress = None, on_checked: OnSaved = None
    ) -> builtins.list[SavedBackup]:
        """Verifies backup repositories by reading them, and returns the newest backup in each repository.

        Args:
            volumes: the volumes whose repositories to check, with the same default as in `run`.
            on_progress: called with the progress of the checks.
            on_checked: called with the newest backup of each repository that passes the check.

        Raises:
            OrchError: the first failure, raised after every repository has been checked. Later failures are reported as
                notices.
        """
        with rpc_errors("check the backups"):
            outputs = self._connection.control.CheckBackups(backups.BackupSelection(volumes=volumes))
            return await self._follow(outputs, on_progress, on_checked)

    async def resume(self, *, force: bool = False) -> bool:
        """Resumes backups and scheduled jobs, which are paused after the cluster is restored from a backup.

        Returns:
            Whether they were paused.

        Raises:
            FailedPrecondition: the backup target is not writable, or another cluster may still be using the target and
                `force` is not set.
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
