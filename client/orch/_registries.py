"""The handle for registry credentials that the cluster stores."""

from __future__ import annotations

import asyncio
import builtins
from collections.abc import Iterable

from orch._connection.connection import Connection
from orch._images.transfer import transfer
from orch_model.images.image_mounts import all_images
from orch_model.images.registries import registry_of
from orch_proto.control_pb2 import ListLoginsRequest, LoginSummary, RemoveLoginRequest, SetLoginRequest
from orch_proto.node_pb2 import RegistryCheckCall, RegistryLogin, RelayCall
from orch_proto.specs_pb2 import ServiceSpec
from orch_rpc.errors import InvalidArgument, rpc_errors
from orch_support import docker_credentials


class Registries:
    """The credentials with which nodes pull images. A registry is named ``HOST[:PORT]``, and Docker Hub ``docker.io``.

    Credentials belong to the whole cluster (`login`), or to a stack or service that was deployed with them.
    """

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    async def list(self) -> builtins.list[LoginSummary]:
        """Returns the registry and the owner of each stored login. No call returns the credentials."""
        with rpc_errors("list the registry logins"):
            return list((await self._connection.control.ListLogins(ListLoginsRequest())).logins)

    async def check(self, login: RegistryLogin, *, node: str = "") -> None:
        """Tries credentials from a node, by default the manager's, and stores nothing.

        Raises:
            Unauthenticated: the registry rejects them.
        """
        call = RelayCall(registry_check=RegistryCheckCall(login=login))
        await transfer(self._connection, call, f"log in to {login.registry}", node)

    async def login(self, registry: str, username: str, password: str) -> None:
        """Checks credentials and stores them for the whole cluster, in place of earlier ones.

        Raises:
            Unauthenticated: the registry rejects them.
        """
        login = RegistryLogin(registry=registry, username=username, password=password)
        await self.check(login)
        with rpc_errors(f"log in to {registry}"):
            await self._connection.control.SetLogin(SetLoginRequest(login=login))

    async def logout(self, registry: str, *, stack: str | None = None, service: str | None = None) -> None:
        """Removes the credentials that `login` stored, or those of either a stack or a service without a stack.

        Raises:
            NotFound: there are none.
        """
        request = RemoveLoginRequest(registry=registry)
        if stack is not None:
            request.stack = stack
        elif service is not None:
            request.service = service
        with rpc_errors(f"log out of {registry}"):
            await self._connection.control.RemoveLogin(request)


async def local_logins(services: Iterable[ServiceSpec]) -> list[RegistryLogin]:
    """Returns what ``docker login`` has stored on this machine for the registries of these services' images.

    Raises:
        InvalidArgument: Docker's configuration file or a credential helper is unusable.
    """
    registries = {registry_of(each.image) for service in services for each in all_images(service.task.container)}
    logins = [await asyncio.to_thread(local_login, registry) for registry in sorted(registries)]
    return [login for login in logins if login]


def local_login(registry: str) -> RegistryLogin | None:
    """Returns what ``docker login`` has stored on this machine for a registry. Raises as `local_logins` does."""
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
