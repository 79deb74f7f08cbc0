"""Populates an empty volume with files from an image.

Marker files beside the volume's data record what must be done if the copy is interrupted.
"""

import os
from collections.abc import Callable, Sequence
from pathlib import Path

from orch_agent.client_threads import for_threads
from orch_agent.errors import RelayFailed
from orch_agent.helpers.owners import CLUSTER
from orch_agent.helpers.process import STREAM_TIMEOUT_S, call_helper
from orch_agent.volumes.errors import VolumeError
from orch_agent.volumes.messages import MOUNT_HELPER, MountRequest, PopulateDirectory
from orch_images import files
from orch_support.helper_protocol import Done
from orch_support.loggers import report_damage
from orch_support.state_files import remove_file, sync_directory

#: The marker file that exists while files are copied from an image, so that an interrupted copy can be undone.
_POPULATING = "populating"
#: The marker file that exists once a task has mounted the volume empty. That task may write to the volume during a
#: later copy from an image.
_MOUNTED_EMPTY = "mounted-empty"
#: Copies files from an image into the directory of a volume, and blocks meanwhile. It raises `RelayFailed`.
type FileCopier = Callable[[Path, PopulateDirectory], object]


def helper_copier() -> FileCopier:
    """Returns a `FileCopier` that runs a helper process. Call this on the event loop, and the result in a thread."""

    async def copy(directory: Path, operation: PopulateDirectory) -> None:
        request = MountRequest(str(directory), operation)
        name = "the helper that copies the files"
        await call_helper(MOUNT_HELPER, request, Done, name=name, owner=CLUSTER, timeout_s=STREAM_TIMEOUT_S)

    return for_threads(copy)


def prepare_data(data: Path, layers: Sequence[str], path: str, copy_files: FileCopier | None, *, durable: bool) -> None:
    """Prepares a volume's data directory for a task, by filling it from the task's image if it is empty.

    The files come from `path`, the volume's mount target, in the image's `layers`. Without `layers` or `copy_files`,
    nothing is copied. An earlier copy that was interrupted is undone first. With `durable`, the copied files are synced
    to disk.

    Raises:
        VolumeError: the image's content cannot be copied.
    """
    # Copying can be slow, so it locks only this volume.
    is_copied = bool(layers and path and copy_files)
    if is_copied or is_unfinished(data):
        with files.locked(data.with_name(".lock")):
            _undo_interrupted_copy(data)  # Undo it before a task can write files that a later repair would delete.
            if copy_files and is_copied and _is_empty(data):
                _copy(data, layers, path, copy_files, durable=durable)
    if path and _is_empty(data):
        data.with_name(_MOUNTED_EMPTY).touch()


def is_unfinished(data: Path) -> bool:
    """Returns whether copying an image's files into a volume is still in progress, or was interrupted."""
    return data.with_name(_POPULATING).exists()


def _copy(data: Path, layers: Sequence[str], path: str, copy_files: FileCopier, *, durable: bool) -> None:
    marker = data.with_name(_POPULATING)
    try:
        copy_files(data.resolve(), PopulateDirectory(layers, path, str(marker), is_durable=durable))
    except RelayFailed as error:
        raise VolumeError(f"cannot populate volume {data.parent.name} from {path} in the image: {error}") from error
    if durable and marker.exists():
        files.sync_tree(data)
        remove_file(marker)  # If the marker reappeared after a power loss, the next task would wipe the volume.
    else:
        marker.unlink(missing_ok=True)


def _undo_interrupted_copy(data: Path) -> None:
    if not is_unfinished(data):
        return
    if data.with_name(_MOUNTED_EMPTY).exists():
        report_damage(data, "an interrupted copy from an image stays, as a task may have added to it")
    else:
        for child in data.iterdir():
            files.remove_tree(child)
        sync_directory(data)
    remove_file(data.with_name(_POPULATING))


def _is_empty(directory: Path) -> bool:
    with os.scandir(directory) as entries:
        return not any(entries)
