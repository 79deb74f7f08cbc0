"""The handle for registry credentials that the cluster stores."""

from __future__ import annotations

import builtins

from orch._connection.connection import Connection
from orch._images.transfer import transfer
from orch_proto.control_pb2 import ListLoginsRequest, LoginSummary, RemoveLoginRequest, SetLoginRequest
from orch_proto.node_pb2 import RegistryCheckCall, RegistryLogin, RelayCall
from orch_rpc.errors import rpc_errors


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
