"""Registry credentials assigned to this node. They stay in memory and reach image workers over a socket."""

from __future__ import annotations

from collections.abc import Iterable

from orch_model.images.registries import is_cluster_login, login_name, registry_of, stack_of
from orch_proto import node_pb2 as calls
from orch_proto import objects_pb2 as objects


def find_login(
    image: str, stack_id: str, secrets: Iterable[objects.Secret], service: str = ""
) -> calls.RegistryLogin | None:
    """Returns the assigned credentials for an image's registry, preferring the stack's to the cluster's.

    A service without a stack can have credentials of its own, which are named after it.
    """
    registry = registry_of(image)
    fitting = [
        secret for secret in secrets if secret.spec.registry == registry and _applies_to(secret, stack_id, service)
    ]
    fitting.sort(
        key=lambda secret: (
            bool(secret.stack_id),
            bool(stack_of(secret.spec.annotations.name)),
            secret.meta.version_index,
        )
    )
    return calls.RegistryLogin.FromString(fitting[-1].spec.data) if fitting else None


def _applies_to(secret: objects.Secret, stack_id: str, service: str) -> bool:
    if not stack_id and secret.spec.annotations.name == login_name(secret.spec.registry, service):
        return True
    # Users with a stack prefix can also create secrets outside a stack, but cannot use the names reserved for cluster
    # credentials.
    return secret.stack_id == stack_id if secret.stack_id else is_cluster_login(secret.spec.annotations.name)
