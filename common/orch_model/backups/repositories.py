"""The names and passwords of the restic repositories at a backup target (decision 100)."""

import hmac
from typing import Final

from orch_proto.backups_pb2 import Repository

STATE: Final = "state"
IMAGES: Final = "images"
_VOLUMES: Final = "volumes/"


def repository_of(volume: str) -> str:
    """Returns the name of a volume's repository."""
    return _VOLUMES + volume


def volume_of(repository: str) -> str:
    """Returns the volume that a repository holds, or an empty string for the state and the images."""
    return repository.removeprefix(_VOLUMES) if repository.startswith(_VOLUMES) else ""


def subject_of(repository: str) -> str:
    """Returns what a repository holds, for a message: "volume shop_data", "the state" or "the images"."""
    volume = volume_of(repository)
    return f"volume {volume}" if volume else f"the {repository}"


def unlocked(repository: str, recovery_key: str) -> Repository:
    """Returns a repository with its password. That of a volume reveals neither the key nor any other password."""
    if repository == STATE:
        return Repository(name=repository, password=recovery_key)
    password = hmac.digest(recovery_key.encode(), repository.encode(), "sha256")
    return Repository(name=repository, password=password.hex())
