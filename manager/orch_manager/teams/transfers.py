"""Transfers the ownership of objects between the administrators and a team. A stack always moves as a whole."""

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
type Named = Stack | Service | Network | Secret | Config | Volume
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
    """Returns a list with an object and, if it is a stack, its services, networks, secrets, configs and volumes."""
    return [item, *(member for kind in _MEMBER_KINDS for member in reader.find(kind, stack_id=item.id))]


def describe_object(item: Named) -> str:
    """Returns an object's kind and name for use in a message, such as "stack shop"."""
    return mention(item.spec) if isinstance(item, Service) else f"{label_of(type(item))} {name_of(item)}"


def set_owner(transaction: Transaction, item: Named, owner: str) -> None:
    """Sets the owning team of an object and its tasks, including all members if it is a stack.

    No task is replaced.
    """
    for member in with_members(transaction, item):
        parts: list[Owned] = [member, *transaction.find(Task, service_id=member.id)]
        for part in parts:
            edited = transaction.edit(type(part), part.id)
            edited.team = owner
            transaction.update(edited)


def _possible_templates(reader: StoreReader, service: Service) -> list[TaskSpec]:
    """Returns the task specs of a service's existing and future tasks, and the one that a rollback would restore."""
    return [*active_templates(reader, service), service.previous.spec.task]


def _services_in(reader: StoreReader, items: Iterable[Named]) -> list[Service]:
    return [member for item in items for member in with_members(reader, item) if isinstance(member, Service)]


def guest_names(reader: StoreReader, services: Iterable[Service]) -> dict[str, set[str]]:
    """Returns the names to add to `Network.formerly_shared_with` when services lose their team, by network ID.

    A service is a guest on another owner's network, where its DNS names are not trusted. Recording the name of its
    stack, or its own name, keeps it a guest after its team has been removed.
    """
    guests: dict[str, set[str]] = {}
    for service in services:
        for task in _possible_templates(reader, service):
            for network in filter(None, (reader.get(Network, each.target) for each in task.networks)):
                if is_guest(reader, service, network):
                    guests.setdefault(network.id, set()).add(name_of(reader.get(Stack, service.stack_id) or service))
    return guests


def has_owners_socket(reader: StoreReader, service: Service) -> bool:
    """Returns whether a service mounts a Docker socket whose rights come from the service's owner.

    Such a service cannot change its owner, because a socket that is already open keeps the old rights.
    """
    sockets = (socket_access(task.container) for task in active_templates(reader, service))
    return any(access is not None and (service.team or not access.team) for access in sockets)


def used_by(reader: StoreReader, dependents: Iterable[Named], among: Iterable[Named]) -> list[Named]:
    """Returns the secrets, configs and volumes in `among` that the stacks and services in `dependents` use.

    A use by a previous revision counts too.
    """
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
    """Reserves the names that the administrators' `kept` objects need, so that a team cannot use them.

    A reserved name looks like one of the team's names, but stays with the administrators.

    Args:
        reader: the cluster state.
        team: the team, whose `reserved_names` and `reserved_images` are extended in place.
        kept: the top-level objects that stay with the administrators. Their names stay reserved even after their
            removal, as do the names of their volumes and images.
        given: the top-level objects that the team has or gets.
    """
    names, images = set(team.reserved_names), set(team.reserved_images)
    own = {name_of(item) for item in given} - {default_network_name(team.name)}
    own |= _mounted_volumes(reader, given)
    for item in kept:
        start = f"{name_of(item)}_"
        # Reserve the names of a stack's future members too, unless that would cover a name that the team uses.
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
    """Removes the entries from a team's reserved names and images, in place, so that the team can use them.

    A name stays reserved if a stack or object with an unrelated name uses it, unless it names a volume that the objects
    in `given` mount.
    """
    others = [item for item in top_level_objects(reader) if not starts_with_team(name_of(item), team.name)]
    used = Team(name=team.name)
    reserve(reader, used, others, ())
    names = set(used.reserved_names) - _mounted_volumes(reader, given)
    team.reserved_names[:] = sorted(name for name in names if is_reserved(name, team.reserved_names))
    team.reserved_images[:] = [name for name in used.reserved_images if is_reserved(name, team.reserved_images)]


def volume_patterns(reader: StoreReader, service: Service) -> set[str]:
    """Returns the names of the volumes that a service mounts, including those of its previous revision.

    A name with a template placeholder for the task or the node becomes a pattern: it is cut off at the placeholder, and
    ends with "*".
    """
    patterns = set()
    for spec in _possible_templates(reader, service):
        for source in _volume_sources(spec):
            named = _SERVICE_NAME.sub(name_of(service), source)
            patterns.add(re.sub(r"(?s)\{\{.*", "*", named))
    # A bare "*" would match every team's volumes, so use the actual names in the service's tasks instead.
    if "*" in patterns:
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
