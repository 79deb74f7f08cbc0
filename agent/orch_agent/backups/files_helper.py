"""A helper process that walks a snapshot to measure it, or a restored directory to make it safe to mount."""

import stat
from pathlib import Path

from orch_agent.backups.messages import FinishRestore, MeasureCopies, Sizes
from orch_agent.backups.snapshots.changes import apparent_bytes, entries_below
from orch_agent.volumes.messages import Report
from orch_agent.volumes.reading import remove_privileged_xattrs
from orch_images import files
from orch_support.helper_protocol import AgentChannel, HelperError, serve


def _finish(staged: Path) -> Report:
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
    warnings = []
    if devices:
        warnings.append(f"device nodes are not restored; the backup has {devices}")
    if changed_links:
        warnings.append(
            f"restic before 0.16 breaks symbolic links to names that are not UTF-8; the backup has {changed_links}, "
            "which `find -xtype l` lists"
        )
    return Report(size_bytes, tuple(warnings))


def _work(request: MeasureCopies | FinishRestore, _agent: AgentChannel) -> Sizes | Report:
    try:
        if isinstance(request, FinishRestore):
            return _finish(Path(request.directory))
        return Sizes({volume: apparent_bytes(path) for volume, path in request.directories.items()})
    except OSError as error:
        raise HelperError("FAILED_PRECONDITION", str(error)) from error


def main(agent: AgentChannel) -> None:
    """Serves the agent's request."""
    serve(agent, MeasureCopies | FinishRestore, _work)
