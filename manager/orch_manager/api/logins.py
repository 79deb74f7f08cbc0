"""Handles the API calls that store, list and remove registry logins. No response contains credentials."""

from collections.abc import Iterator

from orch_manager.authorization.lookup import resolve
from orch_manager.authorization.ownership import is_visible
from orch_manager.authorization.scope import rechecked
from orch_manager.errors import translate_errors
from orch_manager.state.logins import CLUSTER, check_logins, find_owner, login_id, write_logins
from orch_manager.state.queries import name_of
from orch_manager.store.store import Store
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import Transaction
from orch_proto.control_pb2 import LoginSummary, RemoveLoginRequest
from orch_proto.node_pb2 import RegistryLogin
from orch_proto.objects_pb2 import Login, Service, Stack
from orch_rpc.errors import NotFound


async def set_login(store: Store, login: RegistryLogin) -> None:
    """Stores a registry login for the whole cluster. Raises InvalidArgument if it is not valid."""
    what = "cannot store the login"
    check_logins([login], what)
    with translate_errors(what):
        await store.update(lambda transaction: write_logins(transaction, CLUSTER, [login]), reason="set login")


def list_logins(reader: StoreReader) -> Iterator[LoginSummary]:
    """Yields a summary, without credentials, of each registry login that the caller may see.

    Members of a team do not see the cluster-wide logins.
    """
    for login in reader.all(Login):
        owner = find_owner(reader, login.owner_id)
        if is_visible(reader, owner or login):
            yield LoginSummary(
                registry=login.registry,
                stack=name_of(owner) if isinstance(owner, Stack) else "",
                service=name_of(owner) if isinstance(owner, Service) else "",
                updated_at_unix_ms=login.meta.updated_at_unix_ms,
            )


async def remove_login(store: Store, request: RemoveLoginRequest) -> None:
    """Removes a registry login of a stack, a service or the whole cluster.

    Raises:
        NotFound: the login, or the stack or service that it belongs to, does not exist.
    """
    what = f"cannot log out of {request.registry}"

    def write(transaction: Transaction) -> None:
        owner_id, owner = CLUSTER, "the cluster"
        if request.HasField("stack"):
            owner_id, owner = resolve(transaction, Stack, request.stack).id, f"stack {request.stack}"
        elif request.HasField("service"):
            owner_id, owner = resolve(transaction, Service, request.service).id, f"service {request.service}"
        object_id = login_id(owner_id, request.registry)
        if transaction.get(Login, object_id) is None:
            advice = "`orch registry ls` lists the stored credentials"
            raise NotFound(what, f"{owner} has no credentials for it", advice)
        transaction.delete(Login, object_id)

    with translate_errors(what):
        await store.update(rechecked(request, write), reason="remove login", in_thread=True)
