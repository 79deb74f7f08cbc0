"""Reads the registry logins that ``docker login`` has stored on this machine."""

import asyncio
from collections.abc import Iterable

from orch_model.images.image_mounts import all_images
from orch_model.images.registries import registry_of
from orch_proto.node_pb2 import RegistryLogin
from orch_proto.specs_pb2 import ServiceSpec
from orch_rpc.errors import InvalidArgument
from orch_support import docker_credentials


async def local_logins(services: Iterable[ServiceSpec]) -> list[RegistryLogin]:
    """Returns what ``docker login`` has stored on this machine for the registries of these services' images.

    Raises:
        InvalidArgument: Docker's configuration file or a credential helper is unusable.
    """
    registries = {registry_of(each.image) for service in services for each in all_images(service.task.container)}
    logins = [await asyncio.to_thread(local_login, registry) for registry in sorted(registries)]
    return [login for login in logins if login]


def local_login(registry: str) -> RegistryLogin | None:
    """Returns the login that ``docker login`` has stored on this machine for a registry, or None.

    Raises:
        InvalidArgument: Docker's configuration file or a credential helper is unusable.
    """
    try:
        found = docker_credentials.find(registry)
    except docker_credentials.DockerConfigError as error:
        advice = "log in again (docker login, podman login), or omit --with-registry-auth"
        raise InvalidArgument(f"cannot read the credentials for {registry}", str(error), advice) from error
    if found is None:
        return None
    return RegistryLogin(
        registry=registry, username=found.username, password=found.password, identity_token=found.identity_token
    )
