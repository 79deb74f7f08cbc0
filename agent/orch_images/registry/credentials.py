"""Selects registry credentials: the cluster's, or those in the node's Docker configuration."""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from orch_images.registry.errors import SettingsInvalid
from orch_kernel.private_root import outside
from orch_proto.node_pb2 import RegistryLogin
from orch_support import docker_credentials
from orch_support.docker_credentials import Credentials, DockerConfigError

__all__ = ["Credentials", "Login", "find", "preferring"]


@dataclass(frozen=True, slots=True)
class Login:
    """Credentials for one registry that come from the cluster or a client, rather than from the node."""

    registry: str
    credentials: Credentials


def preferring(login: Login | None) -> Callable[[str], Credentials | None]:
    """Returns a lookup function that uses `login` for its registry and the node's credentials for all others."""
    return lambda registry: login.credentials if login and login.registry == registry else find(registry)


def find(registry: str, path: Path | None = None) -> Credentials | None:
    """Returns this node's credentials for a registry, or None.

    Raises:
        SettingsInvalid: the configuration file or its credential helper is unusable.
    """
    try:
        return outside(lambda: docker_credentials.find(registry, path))
    except DockerConfigError as error:
        raise SettingsInvalid(str(error)) from error


def to_login(login: RegistryLogin | None) -> Login | None:
    """Converts a `RegistryLogin` protobuf message to a `Login`. Returns None if it names no registry."""
    if login is None or not login.registry:
        return None
    return Login(login.registry, Credentials(login.username, login.password, login.identity_token))
