"""Logins for registries that the cluster keeps: secrets that nodes get for their tasks' images; no task reads them."""

from __future__ import annotations

from collections.abc import Iterable

from orch_manager.store.tables import StoreReader
from orch_model.registries import login_name, registry_of
from orch_proto.node_pb2 import RegistryLogin
from orch_proto.objects_pb2 import Secret, Stack
from orch_proto.specs_pb2 import SecretSpec
from orch_rpc.errors import InvalidArgument


def login_secret(reader: StoreReader, image: str, stack: str = "") -> Secret | None:
    """The login for an image's registry: the stack's own, else the cluster's; None: the nodes use theirs."""
    registry = registry_of(image)
    for name in dict.fromkeys((login_name(registry, stack), login_name(registry))):
        for secret in reader.find(Secret, name=name):
            if secret.spec.registry == registry:
                return secret
    return None


def login_for(
    reader: StoreReader, image: str, *, stack: str = "", coming: Iterable[SecretSpec] = ()
) -> RegistryLogin | None:
    """The login itself. `coming` are secrets of a stack that is only just being deployed, and count first."""
    registry = registry_of(image)
    for spec in coming:
        if spec.registry == registry:
            return RegistryLogin.FromString(spec.data)
    secret = login_secret(reader, image, stack)
    return RegistryLogin.FromString(secret.spec.data) if secret is not None else None


def stack_name(reader: StoreReader, stack_id: str) -> str:
    """A stack's name; empty for none."""
    stack = reader.get(Stack, stack_id) if stack_id else None
    return stack.annotations.name if stack is not None else ""


def refuse_login(secret: Secret, what: str) -> None:
    """To be called for each secret that a service mounts.

    Raises:
        InvalidArgument: it is a login.
    """
    if secret.spec.registry:
        why = f"secret {secret.spec.annotations.name} is the login for {secret.spec.registry}, which no task can read"
        raise InvalidArgument(what, why, "leave it out: nodes use it by themselves when they pull")
