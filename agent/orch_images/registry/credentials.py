"""By which name and password this node speaks with a registry: the cluster's, or its own (`docker_logins`)."""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from orch_images.registry.errors import SettingsInvalid
from orch_model.support import docker_credentials
from orch_model.support.docker_credentials import Credentials, DockerConfigError

__all__ = ["Credentials", "Login", "find", "preferring"]


@dataclass(frozen=True, slots=True)
class Login:
    """What the cluster has for a registry."""

    registry: str
    credentials: Credentials


def preferring(login: Login | None) -> Callable[[str], Credentials | None]:
    """Finds credentials: the cluster's for its registry, this node's own for others."""
    return lambda registry: login.credentials if login and login.registry == registry else find(registry)


def find(registry: str, path: Path | None = None) -> Credentials | None:
    """What this node has for a registry; None: nothing.

    Raises:
        SettingsInvalid: the file, or the helper it names, is unusable.
    """
    try:
        return docker_credentials.find(registry, path)
    except DockerConfigError as error:
        raise SettingsInvalid(str(error)) from error
