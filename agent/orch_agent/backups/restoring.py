"""Fills a volume's staging directory from a backup, which is as untrusted as an imported archive."""

from __future__ import annotations

import stat
from pathlib import Path

from orch_agent.backups.repository import ResticRepository
from orch_agent.backups.snapshots.changes import entries_below
from orch_agent.client_threads import run_for_client
from orch_agent.volumes.reading import remove_privileged_xattrs
from orch_images import files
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
    return await run_for_client("restores", lambda: _finish(staged))


def _finish(staged: Path) -> VolumeReport:
    """Removes the device nodes and attributes that an import would not create.

    No task can reach the directory, so this uses paths. It thus goes as deep as a snapshot, and further than a move.
    """
    size_bytes = devices = changed_links = 0
    remove_privileged_xattrs(str(staged))
    for entry in entries_below(str(staged)):
        remove_privileged_xattrs(entry.path)
        status = entry.stat(follow_symlinks=False)
        if stat.S_ISREG(status.st_mode):
            size_bytes += status.st_size
        elif stat.S_ISLNK(status.st_mode):
            changed_links += "\N{REPLACEMENT CHARACTER}" in str(Path(entry).readlink())
        elif status.st_rdev or stat.S_ISBLK(status.st_mode):  # the whiteouts of overlayfs stay
            Path(entry).unlink()
            devices += 1
    files.sync_tree(staged)
    report = VolumeReport(size_bytes=size_bytes)
    if devices:
        report.warnings.append(f"device nodes are not restored; the backup has {devices}")
    if changed_links:
        report.warnings.append(
            f"restic before 0.16 breaks symbolic links to names that are not UTF-8; the backup has {changed_links}, "
            "which `find -xtype l` lists"
        )
    return report
