"""Fills a volume's staging directory from a backup, which is as untrusted as an imported archive."""

from __future__ import annotations

import os
from pathlib import Path

from orch_agent.backups.repository import ResticRepository
from orch_agent.client_threads import run_for_client
from orch_agent.volumes.reading import remove_privileged
from orch_images import files
from orch_proto.backups_pb2 import BackupSource
from orch_proto.node_pb2 import ImageTransfer, VolumeReport


async def restore_volume(source: BackupSource, staged: Path, progress: ImageTransfer) -> VolumeReport:
    """Returns once the data is on disk, and keeps `progress` up to date until then.

    Raises:
        RelayFailed: with one of the codes that `BackupCall` lists.
        VolumeError: the data does not fit, or is nested too deeply.
    """
    repository = await ResticRepository(source.target, source.repository, progress).open()
    await repository.restore(source.backup_id, staged)
    return await run_for_client("restores", lambda: _finish(staged))


def _finish(staged: Path) -> VolumeReport:
    size_bytes, devices = remove_privileged(os.path.realpath(staged))
    files.sync_tree(staged)
    warnings = [f"device nodes are not restored; the backup has {devices}"] if devices else []
    return VolumeReport(size_bytes=size_bytes, warnings=warnings)
