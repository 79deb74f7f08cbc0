"""Turns the files of a standalone container that the cluster may have forgotten, rather than removed, into a volume.

See docs/decisions/0079-containers-own-their-files.md.
"""

from __future__ import annotations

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
    """Moves a container's directories into a new volume, under the given names. An interrupted call can be repeated."""
    if present := {part: path for part, path in parts.items() if path.exists()}:
        volume = volumes.ensure(f"{ORPHAN_PREFIX}{name[:64]}-{key}")
        for part, path in present.items():
            path.rename(Path(volume.path, part))
            sync_directory(path.parent)
        sync_directory(Path(volume.path))
        why = "a new leader does not know the container, and may have been restored; the files are now in the volume"
        log.warning("container.orphaned", container=name, volume=volume.name, why=why)


def check_not_orphaned(key: str, volumes: VolumeStore) -> None:
    """Keeps a container that another restore has brought back from starting without its files.

    They are not moved back, because whoever could mount the volume could have changed where they lead.

    Raises:
        TaskFailure: its files are in a volume.
    """
    for name in volumes.names(ORPHAN_PREFIX):
        if name.endswith(key):
            raise TaskFailure(
                f"the container's files were moved to volume {name} while the cluster did not know it; save "
                "them with orch volume export, then remove the volume to start with an empty writable layer",
                FAILURE_REASON_MOUNT,
            )
