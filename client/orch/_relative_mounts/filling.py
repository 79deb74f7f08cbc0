"""Creates the volumes that replace writable directories, and fills each once from its local directory."""

import asyncio
import shlex
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Final

from orch._connection.connection import Connection
from orch._images.transfer import OnProgress, TransferProgress
from orch._relative_mounts import archive
from orch._relative_mounts.local_files import FileChangedError, streamed
from orch._volume_transfers import results
from orch_model.volumes.protection import is_on_btrfs
from orch_proto.control_pb2 import PlanStackResponse, VolumeTransfer
from orch_proto.specs_pb2 import VolumeSpec
from orch_rpc.errors import FailedPrecondition

#: The label of a volume on its node that has the fingerprint of the directory with which the volume was filled.
FINGERPRINT_LABEL: Final = "orch.filled-with"


@dataclass(frozen=True)
class DirectoryUpload:
    """A local directory that a deploy copies into a new volume, because a service mounts it writable."""

    #: The absolute path of the directory.
    path: str
    #: The name of the volume.
    volume: str
    #: The name of the node that gets the volume.
    node: str
    #: The size of the directory's files, or None if the directory is empty or missing.
    size_bytes: int | None = None


def planned_upload(volume: str, path: str, plan: PlanStackResponse) -> DirectoryUpload:
    """Returns the upload of a directory to the node that the leader's plan has chosen for its new volume.

    Raises:
        FailedPrecondition: no node suits the services that mount the volume, or the volume is no longer new.
    """
    what = f"cannot choose a node for the volume {volume}"
    placement = next((each for each in plan.directory_volumes if each.volume == volume), None)
    if placement is None:
        why = "another deploy has just created it, or the managers run an older version of orch"
        raise FailedPrecondition(what, why, "deploy again, or upgrade the cluster")
    if not placement.node:
        advice = (
            "if another deploy is filling it, try again when that has finished; otherwise correct the file or the nodes"
        )
        raise FailedPrecondition(what, placement.explanation, advice)
    return DirectoryUpload(path, volume, placement.node)


async def measured(upload: DirectoryUpload) -> DirectoryUpload:
    """Returns an upload with its size. Raises `FailedPrecondition` if a file cannot be read."""
    with _reading(upload):
        return replace(upload, size_bytes=await asyncio.to_thread(archive.measure, upload.path))


async def fill(connection: Connection, upload: DirectoryUpload, volume: VolumeSpec, on_progress: OnProgress) -> None:
    """Creates a volume with the content of a local directory. If that fails, the volume does not exist.

    Even an empty directory is imported, because all replicas share a volume that comes from an import.

    Raises:
        FailedPrecondition: a file cannot be read or has changed, or another deploy has created the volume.
    """
    start = VolumeTransfer(kind=VolumeTransfer.KIND_IMPORT, name=upload.volume, target=upload.node)
    start.new_volume.labels.update(volume.annotations.labels)
    start.new_volume.on_btrfs = is_on_btrfs(volume)
    report = on_progress if upload.size_bytes is not None else None
    if report:
        report(TransferProgress(f"Filling volume {upload.volume} on {upload.node} from {upload.path}"))
    chunks = streamed(archive.archive(upload.path))
    with _reading(upload):
        start.new_volume.labels[FINGERPRINT_LABEL] = await asyncio.to_thread(archive.fingerprint, upload.path)
        await results(connection, start, f"fill volume {upload.volume}", report, chunks)


@contextmanager
def _reading(upload: DirectoryUpload) -> Iterator[None]:
    """Returns a context manager that explains the errors from reading an upload's directory."""
    what = f"cannot fill volume {upload.volume} from {upload.path}"
    stop = "stop the programs that write to the directory, for example with `docker compose stop`"
    try:
        yield
    except (FileChangedError, FileNotFoundError) as error:
        path = error.filename if isinstance(error, OSError) else error
        raise FailedPrecondition(what, f"{path} changed while it was read", f"{stop}, and deploy again") from error
    except OSError as error:
        pack = shlex.join(["sudo", "tar", "-C", upload.path, "-cf", "-", "."])
        unpack = shlex.join(["orch", "volume", "import", "--node", upload.node, upload.volume])
        advice = f"{stop}; then copy it as root, and deploy again: {pack} | {unpack}"
        raise FailedPrecondition(what, f"cannot read {error.filename or 'a file'}: {error.strerror}", advice) from error
