"""Chooses among the registry credentials that the leader has assigned to this node.

The credentials stay in memory, and reach the helper processes over a socket.
"""

from collections.abc import Iterable

from orch_model.images.registries import login_name, registry_of
from orch_proto import node_pb2 as calls
from orch_proto import objects_pb2 as objects


def find_login(
    image: str, stack_id: str, logins: Iterable[objects.Secret], service: str = ""
) -> calls.RegistryLogin | None:
    """Returns the credentials with which to pull an image from its registry, or None if none are assigned.

    The stack's credentials take precedence over the cluster's. A service without a stack can have its own credentials,
    which are named after the service.
    """
    registry = registry_of(image)
    by_owner = {each.stack_id or each.spec.annotations.name: each for each in logins if each.spec.registry == registry}
    owner = stack_id or login_name(registry, service)
    found = by_owner.get(owner) or by_owner.get(login_name(registry))
    return calls.RegistryLogin.FromString(found.spec.data) if found else None
