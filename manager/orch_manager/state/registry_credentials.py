"""Registry credentials, stored as secrets. Nodes receive them to pull images, but tasks cannot read them."""

from __future__ import annotations

from collections.abc import Iterable

from orch_manager.store.tables import StoreReader
from orch_model.images.registries import login_name, registry_of, stack_of
from orch_model.labels import NAMESPACE_LABEL
from orch_proto.node_pb2 import ImagePullCall, ImagePushCall, ImageResolveCall, RegistryLogin
from orch_proto.objects_pb2 import Secret, Service, Stack
from orch_proto.specs_pb2 import SecretSpec, ServiceSpec
from orch_rpc.errors import InvalidArgument


def credentials_secret(reader: StoreReader, image: str, stack: str = "") -> Secret | None:
    """Returns the stack's secret for an image's registry, or else the cluster's. If None, nodes use their own."""
    registry = registry_of(image)
    for name in dict.fromkeys((login_name(registry, stack), login_name(registry))):
        for secret in reader.find(Secret, name=name):
            if secret.spec.registry == registry:
                return secret
    return None


def credentials_for(
    reader: StoreReader, image: str, *, stack: str = "", pending_secrets: Iterable[SecretSpec] = ()
) -> RegistryLogin | None:
    """Returns the credentials for an image. The `pending_secrets` of a deploy in progress take precedence."""
    registry = registry_of(image)
    for spec in pending_secrets:
        if spec.registry == registry:
            return RegistryLogin.FromString(spec.data)
    secret = credentials_secret(reader, image, stack)
    return RegistryLogin.FromString(secret.spec.data) if secret is not None else None


def add_credentials(reader: StoreReader, call: ImagePullCall | ImagePushCall | ImageResolveCall) -> None:
    """Adds the cluster's credentials to a call, unless the caller has sent its own for that registry."""
    if call.login.registry != registry_of(call.reference):
        call.ClearField("login")
        if login := credentials_for(reader, call.reference):
            call.login.CopyFrom(login)


def credentials_owner(spec: ServiceSpec) -> str:
    """Returns the name that a service's credentials are stored under: its stack's, or else its own."""
    return spec.annotations.labels.get(NAMESPACE_LABEL) or spec.annotations.name


def own_credentials(reader: StoreReader, service: Service) -> list[Secret]:
    """Returns the credentials that belong to a service without a stack, and are removed with it."""
    secrets = (item for item in reader.all(Secret) if item.spec.registry and not (item.stack_id or service.stack_id))
    return [item for item in secrets if stack_of(item.spec.annotations.name) == service.spec.annotations.name]


def stack_name(reader: StoreReader, stack_id: str) -> str:
    """Returns a stack's name, or an empty string if it does not exist."""
    stack = reader.get(Stack, stack_id) if stack_id else None
    return stack.annotations.name if stack is not None else ""


def check_mountable(secret: Secret, what: str) -> None:
    """Checks that a service may mount a secret.

    Raises:
        InvalidArgument: the secret holds registry credentials.
    """
    if secret.spec.registry:
        reason = (
            f"secret {secret.spec.annotations.name} holds credentials for {secret.spec.registry}, which no task "
            "can read"
        )
        raise InvalidArgument(what, reason, "remove it from the service: nodes use it automatically when they pull")
