"""Saves the files of an orphaned standalone container in a volume, instead of deleting them.

A container is orphaned if a new leader does not know it. The cluster may then have been restored from a backup that
lacks the container, so the user may never have removed it. See docs/decisions/0079-containers-own-their-files.md.
"""

from collections.abc import Mapping
from pathlib import Path

from orch_agent.errors import TaskFailure
from orch_agent.volumes.store import VolumeStore
from orch_model.volumes.drivers import ORPHAN_PREFIX
from orch_proto.types_pb2 import FAILURE_REASON_MOUNT
from orch_support import loggers
from orch_support.state_files import sync_directory

log = loggers.get("task")


def move_to_volume(key: str, name: str, parts: Mapping[str, Path], volumes: VolumeStore) -> None:
    """Moves an orphaned container's directories into a new volume. The call can be repeated after an interruption.

    Args:
        key: the container's `container_key`.
        name: the container's name, which becomes part of the volume's name.
        parts: the directories to move, by the names that they get inside the volume.
        volumes: the node's volumes.
    """
    if present := {part: path for part, path in parts.items() if path.exists()}:
        volume = volumes.ensure(f"{ORPHAN_PREFIX}{name[:64]}-{key}")
        for part, path in present.items():
            path.rename(Path(volume.path, part))
            sync_directory(path.parent)
        sync_directory(Path(volume.path))
        why = "a new leader does not know the container, and may have been restored; the files are now in the volume"
        log.warning("container.orphaned", container=name, volume=volume.name, why=why)


def check_not_orphaned(key: str, volumes: VolumeStore) -> None:
    """Refuses to start a standalone container whose files `move_to_volume` has moved into a volume.

    The files are moved when a restore from an old backup makes the cluster forget the container, and a later restore
    can bring the container back. The files are not moved back automatically, because anyone who could mount the volume
    could have changed where their paths lead.

    Raises:
        TaskFailure: the container's files are in a volume.
    """
    for name in volumes.names(ORPHAN_PREFIX):
        if name.endswith(key):
            raise TaskFailure(
                f"the container's files were moved to volume {name} while the cluster did not know it; save "
                "them with orch volume export, then remove the volume to start with an empty writable layer",
                FAILURE_REASON_MOUNT,
            )
