"""Registry credentials, stored as secrets. Nodes receive them to pull images, but tasks cannot read them."""

from __future__ import annotations

from collections.abc import Iterable

from orch_manager.store.tables import StoreReader
from orch_model.registries import login_name, registry_of
from orch_proto.node_pb2 import RegistryLogin
from orch_proto.objects_pb2 import Secret, Stack
from orch_proto.specs_pb2 import SecretSpec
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
