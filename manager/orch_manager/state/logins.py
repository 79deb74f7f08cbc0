"""Stores and looks up the registry logins of the cluster, of stacks and of services. See decision 13.

Nodes receive the logins to pull images, but no spec can refer to a login, unlike a secret.
"""

from collections.abc import Iterable
from typing import Final

from orch_manager.state.queries import name_of
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import Transaction
from orch_model.images.registries import login_name, registry_of
from orch_proto.node_pb2 import ImagePullCall, ImagePushCall, ImageResolveCall, RegistryLogin
from orch_proto.objects_pb2 import Login, Secret, Service, Stack
from orch_rpc.errors import InvalidArgument

#: The `Login.owner_id` of the cluster-wide logins, which apply wherever a stack or service has no login of its own.
CLUSTER: Final = "cluster"


def login_id(owner_id: str, registry: str) -> str:
    """Returns the object ID of an owner's login for a registry. Such an ID never collides with a secret's ID."""
    return f"{owner_id}/{registry}"


def find_owner(reader: StoreReader, owner_id: str) -> Stack | Service | None:
    """Returns the stack or service that owns a registry login, or None if the owner is the cluster."""
    return reader.get(Stack, owner_id) or reader.get(Service, owner_id)


def login_for(reader: StoreReader, image: str, owner_id: str) -> Login | None:
    """Returns a stack's or service's login for an image's registry, or else the cluster's login for it.

    If the result is None, nodes use their own credentials.
    """
    registry = registry_of(image)
    return reader.get(Login, login_id(owner_id, registry)) or reader.get(Login, login_id(CLUSTER, registry))


def credentials_for(
    reader: StoreReader, image: str, *, owner_id: str = CLUSTER, pending: Iterable[RegistryLogin] = ()
) -> RegistryLogin | None:
    """Returns the registry credentials for pulling an image, or None if there are none.

    The `pending` credentials, which a request in progress is about to store, come first, then the owner's, then the
    cluster's.
    """
    for credentials in pending:
        if credentials.registry == registry_of(image):
            return credentials
    login = login_for(reader, image, owner_id)
    return RegistryLogin.FromString(login.credentials) if login is not None else None


def add_credentials(reader: StoreReader, call: ImagePullCall | ImagePushCall | ImageResolveCall) -> None:
    """Adds the cluster's registry credentials to an image pull, push or resolve call for a node.

    Credentials that the caller has sent for that registry are kept, and those for another registry are removed.
    """
    if call.login.registry != registry_of(call.reference):
        call.ClearField("login")
        if login := credentials_for(reader, call.reference):
            call.login.CopyFrom(login)


def write_logins(transaction: Transaction, owner_id: str, logins: Iterable[RegistryLogin]) -> None:
    """Stores registry logins for a stack, a service or the cluster, replacing its logins for the same registries."""
    for login in logins:
        object_id = login_id(owner_id, login.registry)
        credentials = login.SerializeToString(deterministic=True)
        stored = transaction.get(Login, object_id)
        if stored is None:
            transaction.create(Login(id=object_id, owner_id=owner_id, registry=login.registry, credentials=credentials))
        elif stored.credentials != credentials:
            edited = transaction.edit(Login, object_id)
            edited.credentials = credentials
            transaction.update(edited)


def as_assigned(reader: StoreReader, login: Login) -> Secret:
    """Wraps a registry login in a Secret message, which is the form in which nodes receive it."""
    owner = find_owner(reader, login.owner_id)
    secret = Secret(id=login.id, meta=login.meta, stack_id=owner.id if isinstance(owner, Stack) else "")
    secret.spec.annotations.name = login_name(login.registry, name_of(owner) if owner else "")
    secret.spec.registry, secret.spec.data = login.registry, login.credentials
    return secret


def check_logins(logins: Iterable[RegistryLogin], what: str) -> None:
    """Validates registry logins. Raises InvalidArgument unless each has a registry host and credentials."""
    for login in logins:
        is_host = login.registry and "/" not in login.registry and login.registry.isprintable()
        if not is_host:
            raise InvalidArgument(what, "a login does not name a valid registry", "use HOST or HOST:PORT")
        if not (login.identity_token or (login.username and login.password)):
            advice = "give a user name and a password, or an identity token"
            raise InvalidArgument(what, f"the login for {login.registry} is incomplete", advice)
