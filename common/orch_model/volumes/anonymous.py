"""Derives the names of anonymous volumes from their container and mount path, and says which ones are kept."""

import posixpath
import re
import zlib
from collections.abc import Mapping
from typing import Final

from orch_model.volumes.drivers import ANONYMOUS_PREFIX, is_local_driver
from orch_proto.objects_pb2 import Task
from orch_proto.specs_pb2 import ContainerSpec
from orch_proto.types_pb2 import MOUNT_TYPE_VOLUME, TaskStatus

#: The label with the team that an anonymous volume was created for. It is set if the volume can outlast its task.
TEAM_LABEL: Final = "orch.team"
_NAME: Final = re.compile(ANONYMOUS_PREFIX + "([0-9a-z]{25})-[0-9a-f]{8}")


def mount_path(target: str) -> str:
    """Normalises a mount's target to an absolute path. A ``VOLUME`` in an image may be relative."""
    return posixpath.normpath(f"/{target.lstrip('/')}")


def anonymous_prefix(key: str) -> str:
    """Returns the name prefix that all anonymous volumes of one container share. `key` is its `container_key`."""
    return f"{ANONYMOUS_PREFIX}{key}-"


def anonymous_name(key: str, target: str) -> str:
    """Returns the name of a container's anonymous volume at a `mount_path`. See also `volumes_by_target`."""
    return f"{anonymous_prefix(key)}{zlib.crc32(target.encode()):08x}"


def covered_paths(container: ContainerSpec) -> set[str]:
    """Returns the paths at which a container mounts anything but an anonymous volume that a replica could keep."""
    covered = set()
    for mount in container.mounts:
        driver = mount.volume.driver
        if mount.type != MOUNT_TYPE_VOLUME or mount.source or driver.options or not is_local_driver(driver.name):
            covered.add(mount_path(mount.target))
    return covered


def kept_volumes(task: Task, status: TaskStatus) -> dict[str, str]:
    """Returns the names of the anonymous volumes that a task leaves to its replica's next task, by path."""
    created = {path: anonymous_name(task.id, path) for path in status.anonymous_paths}
    return created | dict(task.anonymous_volumes)


def creator_key(volume: str) -> str:
    """Returns the `container_key` in an anonymous volume's name, or "" if the volume is not anonymous."""
    match = _NAME.fullmatch(volume)
    return match[1] if match else ""


def is_anonymous_of(team: str, volume: str, labels: Mapping[str, str]) -> bool:
    """Returns whether a volume is anonymous, and was created for a container of the given team."""
    return bool(creator_key(volume)) and labels.get(TEAM_LABEL) == team
