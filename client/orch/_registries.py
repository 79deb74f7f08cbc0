"""The `client.registries` handle, which manages the registry credentials that the cluster stores."""

import builtins

from orch._connection.connection import Connection
from orch._images.transfer import transfer
from orch_proto.control_pb2 import ListLoginsRequest, LoginSummary, RemoveLoginRequest, SetLoginRequest
from orch_proto.node_pb2 import RegistryCheckCall, RegistryLogin, RelayCall
from orch_rpc.errors import rpc_errors


class Registries:
    """Manages the registry credentials with which nodes pull images.

    A registry is named ``HOST[:PORT]``, and Docker Hub is ``docker.io``. Credentials belong either to the whole
    cluster, if they were stored with `login`, or to the stack or service that was deployed with them.
    """

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    async def list(self) -> builtins.list[LoginSummary]:
        """Returns the registry and the owner of each stored login. The credentials themselves cannot be read."""
        with rpc_errors("list the registry logins"):
            return list((await self._connection.control.ListLogins(ListLoginsRequest())).logins)

    async def check(self, login: RegistryLogin, *, node: str = "") -> None:
        """Tests registry credentials from a node, by default the connected manager's node, without storing them.

        Raises:
            Unauthenticated: the registry rejects the credentials.
        """
        call = RelayCall(registry_check=RegistryCheckCall(login=login))
        await transfer(self._connection, call, f"log in to {login.registry}", node)

    async def login(self, registry: str, username: str, password: str) -> None:
        """Tests a registry's credentials and stores them for the whole cluster, replacing any earlier login.

        Raises:
            Unauthenticated: the registry rejects the credentials.
        """
        login = RegistryLogin(registry=registry, username=username, password=password)
        await self.check(login)
        with rpc_errors(f"log in to {registry}"):
            await self._connection.control.SetLogin(SetLoginRequest(login=login))

    async def logout(self, registry: str, *, stack: str | None = None, service: str | None = None) -> None:
        """Removes the stored credentials for a registry.

        By default, it removes the cluster-wide credentials that `login` stored. Pass either `stack` or `service` to
        remove the credentials of a stack, or of a service that is not part of a stack.

        Raises:
            NotFound: no such credentials are stored.
        """
        request = RemoveLoginRequest(registry=registry)
        if stack is not None:
            request.stack = stack
        elif service is not None:
            request.service = service
        with rpc_errors(f"log out of {registry}"):
            await self._connection.control.RemoveLogin(request)
