"""Fills a volume's staging directory from a backup, which is as untrusted as an imported archive."""

from pathlib import Path

from orch_agent.backups.messages import FILES_HELPER, FinishRestore
from orch_agent.backups.repository import ResticRepository
from orch_agent.helpers.owners import CLUSTER
from orch_agent.helpers.process import STREAM_TIMEOUT_S, call_helper
from orch_agent.volumes.messages import Report
from orch_proto.backups_pb2 import BackupSource
from orch_proto.node_pb2 import Progress, VolumeReport


async def restore_volume(source: BackupSource, staged: Path, progress: Progress) -> VolumeReport:
    """Returns once the data is on disk, and keeps `progress` up to date until then.

    Raises:
        RelayFailed: with one of the codes that `BackupCall` lists.
        VolumeError: the data does not fit.
    """
    repository = await ResticRepository(source.target, source.repository, progress).open()
    await repository.restore(source.backup_id, staged)
    name = "the helper that checks the restored files"
    request = FinishRestore(str(staged))
    report: Report = await call_helper(
        FILES_HELPER, request, Report, name=name, owner=CLUSTER, timeout_s=STREAM_TIMEOUT_S
    )
    return VolumeReport(size_bytes=report.size_bytes, warnings=report.warnings)
