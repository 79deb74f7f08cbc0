"""Moves objects between the administrators and a team. A stack always moves whole."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Final

from orch_manager.state.objects import is_guest, kept_secret_ids, referenced_ids, used_ids
from orch_manager.state.owners import Owned
from orch_manager.state.queries import label_of, name_of
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import Transaction
from orch_manager.teams.stored_specs import active_templates
from orch_model.access.image_scope import repository_of
from orch_model.access.task_access import socket_access
from orch_model.access.teams import default_network_name, is_reserved, starts_with_team
from orch_model.images.image_mounts import all_images
from orch_model.services.modes import mention
from orch_model.templates.placeholders import NodeFacts, expand
from orch_proto.objects_pb2 import Config, Network, Node, Secret, Service, Stack, Task, Volume
from orch_proto.specs_pb2 import TaskSpec, Team
from orch_proto.types_pb2 import MOUNT_TYPE_VOLUME

#: The objects that have a name of their own.
Named = Stack | Service | Network | Secret | Config | Volume
_SERVICE_NAME: Final = re.compile(r"\{\{\s*\.Service\.Name\s*\}\}")
_MEMBER_KINDS: Final[tuple[type[Service | Network | Secret | Config | Volume], ...]] = (
    Service,
    Network,
    Secret,
    Config,
    Volume,
)


def top_level_objects(reader: StoreReader) -> list[Named]:
    """Returns the stacks, and the objects that are in no stack."""
    loose = [item for kind in _MEMBER_KINDS for item in reader.all(kind) if not reader.get(Stack, item.stack_id)]
    return [*reader.all(Stack), *loose]


def with_members(reader: StoreReader, item: Named) -> list[Named]:
    """Returns an object, followed by its members if it is a stack."""
    return [item, *(member for kind in _MEMBER_KINDS for member in reader.find(kind, stack_id=item.id))]


def describe_object(item: Named) -> str:
    """Returns the kind and the name, as in "stack shop"."""
    return mention(item.spec) if isinstance(item, Service) else f"{label_of(type(item))} {name_of(item)}"


def set_owner(transaction: Transaction, item: Named, owner: str) -> None:
    """Gives an object, with its members and their tasks, to another owner. No task is replaced."""
    for member in with_members(transaction, item):
        parts: list[Owned] = [member, *transaction.find(Task, service_id=member.id)]
        for part in parts:
            edited = transaction.edit(type(part), part.id)
            edited.team = owner
            transaction.update(edited)


def _possible_templates(reader: StoreReader, service: Service) -> list[TaskSpec]:
    """Returns the specs of a service's present and future tasks, and the one that a rollback would bring back."""
    return [*active_templates(reader, service), service.previous.spec.task]


def _services_in(reader: StoreReader, items: Iterable[Named]) -> list[Service]:
    return [member for item in items for member in with_members(reader, item) if isinstance(member, Service)]


def guest_names(reader: StoreReader, services: Iterable[Service]) -> dict[str, set[str]]:
    """Returns the entries of `Network.formerly_shared_with` that keep services guests without a team, by network ID."""
    guests: dict[str, set[str]] = {}
    for service in services:
        for task in _possible_templates(reader, service):
            for network in filter(None, (reader.get(Network, each.target) for each in task.networks)):
                if is_guest(reader, service, network):
                    guests.setdefault(network.id, set()).add(name_of(reader.get(Stack, service.stack_id) or service))
    return guests


def has_owners_socket(reader: StoreReader, service: Service) -> bool:
    """Returns whether a service has a Docker socket whose rights are those of its owner. An open one keeps them."""
    sockets = (socket_access(task.container) for task in active_templates(reader, service))
    return any(access is not None and (service.team or not access.team) for access in sockets)


def used_by(reader: StoreReader, dependents: Iterable[Named], among: Iterable[Named]) -> list[Named]:
    """Returns those of some objects that are secrets, configs or volumes of certain stacks and services."""
    ids, volumes = set[str](), set[str]()
    for service in _services_in(reader, dependents):
        ids |= used_ids(service.spec) | used_ids(service.previous.spec) | kept_secret_ids(service)
        for task in _possible_templates(reader, service):
            ids |= referenced_ids(task)
        volumes |= volume_patterns(reader, service)
    return [
        item
        for item in among
        if (isinstance(item, Secret | Config) and item.id in ids)
        or (isinstance(item, Volume) and is_reserved(name_of(item), volumes))
    ]


def reserve(reader: StoreReader, team: Team, kept: Iterable[Named], given: Sequence[Named]) -> None:
    """Adds to a team's reserved names what the objects that stay with the administrators need.

    Args:
        reader: the cluster state.
        team: edited in place.
        kept: top-level objects. Their names stay theirs even after a removal, as do their volumes and image names.
        given: the top-level objects that the team has or gets.
    """
    names, images = set(team.reserved_names), set(team.reserved_images)
    own = {name_of(item) for item in given} - {default_network_name(team.name)}
    own |= _mounted_volumes(reader, given)
    for item in kept:
        start = f"{name_of(item)}_"
        # A stack keeps the names of its future members too, unless that would take one from the team.
        if isinstance(item, Stack) and not any(name.startswith(start) for name in own):
            names.add(f"{start}*")
            images.add(f"{start}*")
        for member in with_members(reader, item):
            names.add(name_of(member))
            if isinstance(member, Service):
                names |= volume_patterns(reader, member)
                for task in _possible_templates(reader, member):
                    images.update(repository_of(source.image) for source in all_images(task.container))
    team.reserved_names[:] = _fewest_entries(team, names)
    team.reserved_images[:] = _fewest_entries(team, images)


def free_reserved_names(reader: StoreReader, team: Team, given: Sequence[Named]) -> None:
    """Frees a team's reserved names. Those that unrelated stacks use stay reserved, unless `given` mounts them."""
    others = [item for item in top_level_objects(reader) if not starts_with_team(name_of(item), team.name)]
    used = Team(name=team.name)
    reserve(reader, used, others, ())
    names = set(used.reserved_names) - _mounted_volumes(reader, given)
    team.reserved_names[:] = sorted(name for name in names if is_reserved(name, team.reserved_names))
    team.reserved_images[:] = [name for name in used.reserved_images if is_reserved(name, team.reserved_images)]


def volume_patterns(reader: StoreReader, service: Service) -> set[str]:
    """Returns the names of a service's volumes. One with a placeholder for a task or a node ends there, with "*"."""
    patterns = set()
    for spec in _possible_templates(reader, service):
        for source in _volume_sources(spec):
            named = _SERVICE_NAME.sub(name_of(service), source)
            patterns.add(re.sub(r"(?s)\{\{.*", "*", named))
    if "*" in patterns:  # That would be every team's volumes, so take the names that its tasks have.
        patterns.remove("*")
        for task in reader.find(Task, service_id=service.id):
            node = NodeFacts.of(reader.get(Node, task.node_id) or Node())
            patterns.update(expand(source, task, node) for source in _volume_sources(task.spec))
    return patterns


def _mounted_volumes(reader: StoreReader, items: Iterable[Named]) -> set[str]:
    return {pattern for service in _services_in(reader, items) for pattern in volume_patterns(reader, service)}


def _volume_sources(task: TaskSpec) -> list[str]:
    return [mount.source for mount in task.container.mounts if mount.type == MOUNT_TYPE_VOLUME and mount.source]


def _fewest_entries(team: Team, entries: set[str]) -> list[str]:
    relevant = {entry for entry in entries if starts_with_team(entry, team.name)}
    patterns = {entry for entry in relevant if entry.endswith("*")}
    return sorted(entry for entry in relevant if not is_reserved(entry, patterns - {entry}))
