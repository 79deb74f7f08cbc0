"""The names of anonymous volumes. They follow from the container and the path, so nobody has to store them."""

from __future__ import annotations

import posixpath
import re
import zlib
from collections.abc import Mapping
from typing import Final

from orch_model.volumes.drivers import ANONYMOUS_PREFIX

#: Names the team that an anonymous volume was created for, if the volume can outlast its task.
TEAM_LABEL: Final = "orch.team"
_NAME: Final = re.compile(ANONYMOUS_PREFIX + "([0-9a-z]{25})-[0-9a-f]{8}")


def mount_path(target: str) -> str:
    """Returns the normal form of a mount's target. An image's ``VOLUME`` may be relative."""
    return posixpath.normpath(f"/{target.lstrip('/')}")


def anonymous_prefix(key: str) -> str:
    """Returns the name prefix of the anonymous volumes of the container with a `container_key`."""
    return f"{ANONYMOUS_PREFIX}{key}-"


def anonymous_name(key: str, target: str) -> str:
    """Returns the name of a container's anonymous volume at a `mount_path`. See also `volumes_by_target`."""
    return f"{anonymous_prefix(key)}{zlib.crc32(target.encode()):08x}"


def creator_key(volume: str) -> str:
    """Returns the key of the container that created a volume, or "" if it is not anonymous."""
    match = _NAME.fullmatch(volume)
    return match[1] if match else ""


def is_anonymous_of(team: str, volume: str, labels: Mapping[str, str]) -> bool:
    """Returns whether a volume is anonymous, and was created for a container of a team."""
    return bool(creator_key(volume)) and labels.get(TEAM_LABEL) == team
