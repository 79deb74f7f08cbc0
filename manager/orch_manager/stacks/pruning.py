"""Marks networks, secrets and configs for deferred deletion, because they may still be in use.

`cleanup.removal` deletes a marked object once nothing uses it.
"""

from collections.abc import Collection, Iterator

from orch_manager.authorization.ownership import HIDDEN_SERVICE, is_visible
from orch_manager.state.objects import kept_secret_ids, used_ids
from orch_manager.store.schema import StoreObject, copy_of
from orch_manager.store.tables import StoreReader
from orch_model.labels import KEPT_FOR_ROLLBACK, PRUNED_LABEL, SUPERSEDED_LABEL
from orch_model.services.modes import mention
from orch_proto.objects_pb2 import Config, Network, Secret, Service


def superseded_name(name: str, object_id: str) -> str:
    """Returns the name that an old secret or config is renamed to when new content takes over ``name``."""
    return f"{name[:54]}.{object_id[:8]}"


def is_marked(item: StoreObject) -> bool:
    """Returns whether a network, secret or config is marked for deletion once it is no longer in use."""
    if isinstance(item, Secret | Config):
        return PRUNED_LABEL in item.spec.annotations.labels
    return isinstance(item, Network) and item.pending_delete


def marked[Resource: Network | Secret | Config](item: Resource, *, keep_for_rollback: bool = False) -> Resource:
    """Returns a copy of a network, secret or config that is marked for deletion once nothing uses it.

    With `keep_for_rollback`, a secret or config is also kept for a rollback of its stack. Networks are never kept for
    that, because a rollback creates them again.
    """
    edited = copy_of(item)
    if isinstance(edited, Network):
        edited.pending_delete = True
    else:
        edited.spec.annotations.labels[PRUNED_LABEL] = KEPT_FOR_ROLLBACK if keep_for_rollback else "true"
    return edited


def renamed[Resource: Network | Secret | Config](item: Resource) -> Resource:
    """Returns a renamed copy of a network, secret or config, which frees its name for a replacement."""
    edited = copy_of(item)
    edited.spec.annotations.name = superseded_name(item.spec.annotations.name, item.id)
    return edited


def marked_networks(reader: StoreReader, stack_id: str, declared: Collection[str]) -> Iterator[Network]:
    """Yields a copy, marked for deletion, of each of a stack's networks whose name is not in ``declared``."""
    for network in reader.find(Network, stack_id=stack_id):
        if network.spec.annotations.name not in declared and not network.pending_delete:
            yield marked(network)


def marked_contents(owned: Collection[Secret | Config], declared: Collection[str]) -> Iterator[Secret | Config]:
    """Yields a copy, marked for deletion, of each secret or config whose name is not in ``declared``.

    That includes the objects with its superseded content. All of them are kept for a rollback.
    """
    for item in owned:
        name = item.spec.annotations.name
        labels = item.spec.annotations.labels
        if name in declared or PRUNED_LABEL in labels:
            continue
        if SUPERSEDED_LABEL in labels and any(
            superseded_name(declared_name, item.id) == name for declared_name in declared
        ):
            continue  # This is the superseded content of a secret or config that is still declared.
        yield marked(item, keep_for_rollback=True)


def outside_dependents(reader: StoreReader, stack_id: str, kept_service_ids: Collection[str] = ()) -> dict[str, str]:
    """Returns the networks, secrets and configs that services outside a stack's deploy still use.

    Those services are the ones that are not in the stack, its one-off containers, and `kept_service_ids`. The result
    maps each object's ID to a phrase that names one such service, for use in messages.
    """
    dependents = {}
    for service in reader.all(Service):
        is_one_off = service.spec.task.standalone.like_service_id
        is_outside = service.stack_id != stack_id or is_one_off or service.id in kept_service_ids
        if is_outside and not service.pending_delete:
            for object_id in used_ids(service.spec) | kept_secret_ids(service):
                dependents[object_id] = mention(service.spec) if is_visible(reader, service) else HIDDEN_SERVICE
    return dependents
