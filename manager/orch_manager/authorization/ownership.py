"""Object ownership and visibility for users who are limited to a stack prefix.

An object in a stack belongs to the users who may deploy that stack, regardless of its name and labels. An object's own
name matters only if it is not part of a stack.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from orch_manager.state.objects import referenced_ids
from orch_manager.state.queries import Predicate, name_of, predicate
from orch_manager.store.schema import InternalObject, Kind, StoreObject
from orch_manager.store.tables import StoreReader
from orch_model.access.stack_prefix import covered_stacks, is_anonymous_within, prefix_covers
from orch_model.network.ingress import INGRESS_NAME
from orch_model.volumes.drivers import RESERVED_PREFIXES
from orch_proto.control_pb2 import Filter
from orch_proto.node_pb2 import NodeCallResult
from orch_proto.objects_pb2 import Cluster, Network, Node, Service, Stack, Task, Volume
from orch_rpc.authorization import current_call
from orch_rpc.errors import Denial, PermissionDenied

#: How a message refers to a service that the caller may not read.
HIDDEN_SERVICE: Final = "a service outside your stacks"


def out_of_scope(prefix: str, what: str) -> PermissionDenied:
    """Returns the error for something that is outside a prefix."""
    return PermissionDenied(
        f"cannot access {what}",
        f"it is not part of your stacks: you are limited to stacks named {covered_stacks(prefix)}",
        "use one of your own, or ask an admin for a certificate without the limit",
        denial=Denial.SCOPE,
    )


def owns(reader: StoreReader, prefix: str, item: StoreObject) -> bool:
    """Returns whether an object is within a prefix."""
    if isinstance(item, Cluster | Node | InternalObject):
        return False
    stack = item if isinstance(item, Stack) else reader.get(Stack, item.stack_id)
    if stack is not None:
        return prefix_covers(prefix, stack.annotations.name)
    return covers_name(reader, prefix, type(item), name_of(item))


def owns_name(reader: StoreReader, prefix: str, kind: Kind, name: str) -> bool:
    """Returns whether the object with exactly this name is within a prefix, or would be if it were created."""
    if found := reader.find(kind, name=name):
        return all(owns(reader, prefix, item) for item in found)
    return covers_name(reader, prefix, kind, name)


def covers_name(reader: StoreReader, prefix: str, kind: Kind, name: str) -> bool:
    """Returns whether an object that is not part of a stack is within a prefix."""
    if kind is Network and name == INGRESS_NAME:
        return False
    if kind is Volume and name.startswith(RESERVED_PREFIXES):
        return False
    # The prefix "team_a" does not cover the stack "team", whose volume "a_data" is named "team_a_data".
    enclosing = (prefix[:index] for index, character in enumerate(prefix) if character == "_")
    return prefix_covers(prefix, name) and not any(reader.find(Stack, name=item) for item in enclosing)


def is_visible(reader: StoreReader, item: StoreObject) -> bool:
    """Returns whether the current caller may read an object."""
    return _is_visible(reader, current_call().caller.stack_prefix, item)


def is_shared(network: Network, prefix: str) -> bool:
    """Returns whether an admin has shared a network with all stacks of a prefix."""
    return any(prefix_covers(shared, prefix) for shared in network.shared_with)


def not_shared(prefix: str, name: str) -> PermissionDenied:
    """Returns the error for a network that is neither within a prefix nor shared with it."""
    return PermissionDenied(
        f"cannot access network {name}",
        "it is not part of your stacks, and it is not shared with them",
        f"use one of your own, or ask an admin to run: orch network share {name} {prefix}",
        denial=Denial.SCOPE,
    )


def _is_visible(reader: StoreReader, prefix: str, item: StoreObject) -> bool:
    if isinstance(item, Network) and (item.spec.ingress or is_shared(item, prefix)):
        return True
    if not prefix or isinstance(item, Cluster | Node) or owns(reader, prefix, item):
        return True
    # Clients look up a network that is no longer shared in order to leave it.
    if isinstance(item, Network) and any(prefix_covers(former, prefix) for former in item.formerly_shared_with):
        attached = (service for service in reader.all(Service) if item.id in referenced_ids(service.spec.task))
        return any(owns(reader, prefix, service) for service in attached)
    return False


def visible_matches(reader: StoreReader, filters: Iterable[Filter]) -> Predicate:
    """Returns a predicate for the objects that match the filters and that the current caller may read.

    Raises:
        InvalidArgument: a filter is not valid.
    """
    prefix, matches = current_call().caller.stack_prefix, predicate(reader, filters)
    return lambda item: _is_visible(reader, prefix, item) and matches(item)


def hide_other_stacks(reader: StoreReader, result: NodeCallResult) -> None:
    """Filters a node's response, removing the volumes and tasks that the current caller may not read."""
    if not (prefix := current_call().caller.stack_prefix):
        return
    for usage in result.disk_usage.usages:
        usage.ClearField("item_bytes")
    volumes, stats = result.volume_list.volumes, result.task_stats.stats
    for index in reversed(range(len(volumes))):
        name, labels = volumes[index].name, volumes[index].labels
        is_own = is_anonymous_within(prefix, name, labels) and covers_name(reader, prefix, Service, prefix)
        if not is_own and not owns_name(reader, prefix, Volume, name):
            del volumes[index]
    for index in reversed(range(len(stats))):
        task = reader.get(Task, stats[index].task_id)
        if task is None or not owns(reader, prefix, task):
            del stats[index]
    for index in reversed(range(len(series := result.usage.series))):
        service = reader.get(Service, series[index].service_id)  # a finished task may be gone from the store
        if service is None or not owns(reader, prefix, service):
            del series[index]
