"""Creates the volumes that replace writable directories, and fills each once from its local directory."""

from __future__ import annotations

import asyncio
import shlex
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Final

from orch._connection.connection import Connection
from orch._images.transfer import OnProgress, TransferProgress
from orch._nodes import Nodes
from orch._relative_mounts import archive
from orch._relative_mounts.local_files import FileChangedError, streamed
from orch._volume_transfers import results
from orch_model.services.constraints import constraints_of, first_violated
from orch_model.volumes.protection import is_on_btrfs, pool_problem
from orch_proto.control_pb2 import PlacementPlan, VolumeTransfer
from orch_proto.node_pb2 import LocalVolume
from orch_proto.objects_pb2 import NODE_STATE_READY, Node
from orch_proto.specs_pb2 import NODE_AVAILABILITY_ACTIVE, ServiceSpec, StackSpec, VolumeSpec
from orch_proto.types_pb2 import VOLUME_COPY_STATE_CURRENT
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


async def plan_uploads(
    connection: Connection,
    spec: StackSpec,
    directories: Mapping[str, str],
    copies: Sequence[LocalVolume],
    placements: Sequence[PlacementPlan],
) -> list[DirectoryUpload]:
    """Chooses the node for each new volume.

    Args:
        connection: the connection to the cluster.
        spec: the stack, whose services already mount the volumes.
        directories: the local directory of each new volume, by the volume's name.
        copies: the volumes that exist.
        placements: where the leader would run the stack's tasks.

    Raises:
        FailedPrecondition: no node is eligible for the services that mount a volume.
    """
    nodes = await Nodes(connection).list()
    hostnames = [node.description.hostname for node in nodes]
    located = {(copy.name, copy.node_id) for copy in copies if copy.state == VOLUME_COPY_STATE_CURRENT}
    uploads = []
    for volume in spec.volumes:
        name = volume.annotations.name
        if name in directories:
            services = [service for service in spec.services if name in _sources(service)]
            node = choose_node(volume, services, nodes, located, placements)
            located.add((name, node.id))
            hostname = node.description.hostname
            reference = hostname if hostnames.count(hostname) == 1 else node.id
            uploads.append(DirectoryUpload(directories[name], name, reference))
    return uploads


def choose_node(
    volume: VolumeSpec,
    services: Sequence[ServiceSpec],
    nodes: Sequence[Node],
    located: set[tuple[str, str]],
    placements: Sequence[PlacementPlan],
) -> Node:
    """Returns the node on which the services that mount a new volume can run.

    The leader's plan has no node for a service without tasks, such as a scheduled job, so the constraints are checked
    here too. `located` has the names of the volumes that have a node, each with that node's ID.
    """
    what = f"cannot choose a node for the volume {volume.annotations.name}"
    advice = (
        "if another deploy is filling it, try again when that has finished; otherwise correct the file or the nodes"
    )
    names = {service.annotations.name for service in services}
    plans = [plan for plan in placements if plan.service_name in names]
    for plan in plans:
        if plan.unplaced and not plan.placed:
            raise FailedPrecondition(what, f"service {plan.service_name} cannot run: {plan.explanation}", advice)
    # A global service needs no particular node, unless only global services mount the volume.
    tied = [service for service in services if not runs_on_every_node(service)] or services[:1]
    eligible = [
        node
        for node in nodes
        if node.status.state == NODE_STATE_READY
        and node.spec.availability == NODE_AVAILABILITY_ACTIVE
        and not (is_on_btrfs(volume) and pool_problem(node))
        and not any(first_violated(constraints_of(service.task), node) for service in tied)
    ]
    if not eligible:
        raise FailedPrecondition(what, f"no available node is eligible for all of {', '.join(sorted(names))}", advice)
    other_volumes = {source for service in tied for source in _sources(service)}

    def score(node: Node) -> tuple[int, int]:
        """Prefers the node that has the services' other volumes, and then the node that the leader would choose."""
        volume_count = sum((other, node.id) in located for other in other_volumes)
        return volume_count, sum((node.description.hostname or node.id) in plan.by_node for plan in plans)

    return max(eligible, key=score)


def runs_on_every_node(service: ServiceSpec) -> bool:
    """Returns whether a service is global, so that its tasks do not follow their volumes."""
    return service.mode.WhichOneof("mode") in ("global", "global_job")


def _sources(service: ServiceSpec) -> set[str]:
    return {mount.source for mount in service.task.container.mounts}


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
