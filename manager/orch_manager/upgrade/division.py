"""Divides the objects of 0.1.0 between the new teams and the administrators.

A team starts with all that its prefix covered. What does not fit is withheld from it, together with what that uses.
Other objects may then no longer fit, so this repeats until nothing changes.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from orch_manager.admission.allowance import Excess, describe_excesses, network_needs
from orch_manager.state.objects import referenced_ids, used_ids
from orch_manager.state.pods import pod_services
from orch_manager.state.queries import name_of
from orch_manager.store.schema import copy_of
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import PendingState
from orch_manager.teams.stored_specs import active_templates, stored_excesses
from orch_manager.teams.transfers import (
    Named,
    describe_object,
    reserve,
    top_level_objects,
    used_by,
    volume_patterns,
    with_members,
)
from orch_manager.upgrade.prefixes import prefix_of, sockets_of
from orch_model.access.image_scope import image_owner, repository_of
from orch_model.access.privileges import (
    BIND,
    BIND_READ_ONLY,
    is_covered,
    paths_overlap,
    required_by_container,
    split_path,
)
from orch_model.access.risks import amounts_to_root, rule_for
from orch_model.access.teams import ADMINISTRATORS, is_reserved, name_owner, team_with_name
from orch_model.compatibility import prefix_covers
from orch_model.images.image_mounts import all_images
from orch_model.labels import NAMESPACE_LABEL
from orch_model.volumes.anonymous import creator_key
from orch_proto.objects_pb2 import (
    RELEASE_OUTCOME_FAILED,
    Cluster,
    Config,
    Secret,
    Service,
    Stack,
    Volume,
    WithheldObjects,
)

#: What 0.1.0 allowed every deployer by default. It protected the services that needed more.
_DEFAULT_POLICY: Final = (
    "bind:/srv", "bind:/mnt", "bind:/data", "bind:/var/lib/orch/binds", "bind-ro:/etc/localtime",
    "bind-ro:/etc/timezone", "docker-api:read",
)  # fmt: skip
_REASON_LENGTH: Final = 400


class _Group(NamedTuple):
    """The IDs of some objects, and the volumes and IDs that tie them together."""

    keys: set[str]
    links: set[str]


class Division:
    """Decides the owners on a draft of the state, so that each object is written only once.

    Args:
        reader: the state of 0.1.0.
        cluster: a copy with the new teams. It receives their reserved names.
    """

    def __init__(self, reader: StoreReader, cluster: Cluster) -> None:
        self._teams = cluster.teams
        self._draft = PendingState(reader)
        self._draft.set(Cluster, cluster.id, cluster)
        self._items = {item.id: item for item in top_level_objects(reader)}
        #: The team whose prefix covered each object, by ID.
        self._covered = {key: owner for key, item in self._items.items() if (owner := self._covering_team(item))}
        #: Why each withheld object is withheld, by ID.
        self._reasons: dict[str, str] = {}
        for key, owner in self._covered.items():
            self._assign(key, owner)
        self._reserve_names_of_others()
        protected = _protected(self._draft)
        for team in self._teams.values():
            reserve(self._draft, team, [service for service in protected if service.team != team.name], ())
        #: What would not fit even if the team had everything else.
        self._obstacles = {key: self._own_excesses(key) for key in self._covered}
        self._withhold(self._taken_by(service for service in protected if not service.team) | self._unfit())

    def _withhold(self, found: dict[str, str]) -> None:
        """Gives objects to the administrators, and then what follows from that. `found` has the reasons by ID."""
        while found:
            self._reasons |= found
            for key in found:
                self._assign(key, ADMINISTRATORS)
            withheld = [self._items[key] for key in found]
            self._reserve(withheld)
            found = self._unfit() | self._taken_by(withheld)

    def given(self) -> list[tuple[Named, str]]:
        """Returns the stacks and the objects outside stacks that go to a team, each with that team."""
        return [(self._items[key], team) for key, team in self._covered.items() if key not in self._reasons]

    def withheld(self) -> Iterator[WithheldObjects]:
        """Yields what a prefix covered and its team does not get, in groups that can only return together."""
        for team in sorted({self._covered[key] for key in self._reasons}):
            for keys in self._groups([key for key in self._reasons if self._covered[key] == team]):
                group = WithheldObjects(team=team, reasons={key: self._reasons[key][:_REASON_LENGTH] for key in keys})
                needs = {(each.option, each.value) for key in keys for each in self._obstacles[key]}
                for option, value in sorted(needs):
                    group.needs.add(option=option, value=value)
                yield group

    def _covering_team(self, item: Named) -> str:
        if not isinstance(item, Stack):
            return name_owner(self._teams, name_of(item))
        team = team_with_name(self._teams, name_of(item))
        return team.name if team is not None and prefix_covers(prefix_of(team), name_of(item)) else ADMINISTRATORS

    def _members(self, key: str) -> list[Named]:
        item = self._items[key]
        return with_members(self._draft, self._draft.get(type(item), key) or item)

    def _assign(self, key: str, owner: str) -> None:
        for member in self._members(key):
            edited = copy_of(member)
            edited.team = owner
            self._draft.set(type(edited), edited.id, edited)

    def _reserve_names_of_others(self) -> None:
        """Reserves the images that other owners run, and their volumes, whose data outlasts its record."""
        for service in self._draft.all(Service):
            for task in active_templates(self._draft, service):
                for source in all_images(task.container):
                    team = image_owner(self._teams, source.image)
                    if team not in (ADMINISTRATORS, service.team):
                        self._teams[team].reserved_images.append(repository_of(source.image))
        for volume in self._draft.all(Volume):
            team = name_owner(self._teams, name_of(volume))
            if team not in (ADMINISTRATORS, volume.team):
                self._teams[team].reserved_names.append(name_of(volume))

    def _reserve(self, kept: Sequence[Named]) -> None:
        given = self.given()
        for team in self._teams.values():
            # A stack that was withheld earlier gets all its names once the team has lost the last of them.
            earlier = [self._items[key] for key in self._reasons if self._covered[key] == team.name]
            reserve(self._draft, team, [*kept, *earlier], [item for item, owner in given if owner == team.name])

    def _excesses(self, key: str) -> Iterator[tuple[Named, list[Excess]]]:
        for member in self._members(key):
            found = [] if isinstance(member, Stack) else stored_excesses(self._draft, member)
            if isinstance(member, Service):  # An open socket keeps its rights.
                for access in sorted(sockets_of(self._draft, member)):
                    if access.team != prefix_of(self._teams[member.team]):
                        found.append(Excess(f"a Docker socket for {access.team or 'the whole cluster'}"))
            if found:
                yield member, found

    def _own_excesses(self, key: str) -> list[Excess]:
        return [excess for _, excesses in self._excesses(key) for excess in excesses]

    def _unfit(self) -> dict[str, str]:
        """Returns the reason for each object that does not fit its team, by ID."""
        reasons = {}
        for item, _ in self.given():
            if found := [describe_excesses(describe_object(each), more) for each, more in self._excesses(item.id)]:
                reasons[item.id] = "; ".join(sorted(found))
        return reasons

    def _taken_by(self, users: Iterable[Named]) -> dict[str, str]:
        """Returns the reason for each of the teams' objects that has a secret, config or volume of these users."""
        members = [(member, item.id) for item, _ in self.given() for member in self._members(item.id)]
        holders = {member.id: key for member, key in members}
        contents = [member for member, _ in members if isinstance(member, Secret | Config | Volume)]
        # Anonymous volumes have neither a record nor a name that could be reserved.
        anonymous = {creator: key for member, key in members for creator in self._volume_creators(member)}
        reasons = {}
        for user in users:
            taken = {holders[each.id]: describe_object(each) for each in used_by(self._draft, [user], contents)}
            for member in with_members(self._draft, user):
                shared = self._volume_creators(member) & anonymous.keys()
                taken |= {anonymous[creator]: "the same anonymous volume" for creator in shared}
            for key, thing in taken.items():
                reasons[key] = f"the administrators' {describe_object(user)} uses {thing}"
                if self._covered.get(user.id) != self._covered[key]:  # the two cannot return to the team together
                    self._obstacles[key].append(Excess(thing))
        return reasons

    def _volume_creators(self, item: Named) -> set[str]:
        if not isinstance(item, Service):
            return set()
        return {item.id, *(creator_key(mount.source) for mount in item.spec.task.container.mounts)} - {""}

    def _groups(self, keys: Sequence[str]) -> list[set[str]]:
        """Groups objects that use each other, or the same volume."""
        ids = {member.id for key in keys for member in self._members(key)}
        groups: list[_Group] = []
        for key in keys:
            joined = {key}
            links = {link for member in self._members(key) for link in self._links(member, ids)}
            linked = [group for group in groups if not links.isdisjoint(group.links)]
            for group in linked:
                groups.remove(group)
                joined |= group.keys
                links |= group.links
            groups.append(_Group(joined, links))
        return [group.keys for group in groups]

    def _links(self, item: Named, ids: set[str]) -> set[str]:
        """Returns the names of an object's volumes, and those of some IDs that it has or refers to."""
        if isinstance(item, Stack):
            return {item.id}
        related: list[Named] = [item]
        related += self._draft.find(Stack, name=item.spec.annotations.labels.get(NAMESPACE_LABEL, ""))
        used: set[str] = set()
        volumes = {name_of(item)} if isinstance(item, Volume) else set()
        if isinstance(item, Service):
            related += pod_services(self._draft, item)
            related += [each for need in item.spec.depends_on for each in self._draft.find(Service, name=need.service)]
            used = used_ids(item.spec).union(*map(referenced_ids, active_templates(self._draft, item)))
            used |= used_ids(item.previous.spec) | self._volume_creators(item)
            volumes = volume_patterns(self._draft, item)
            if patterns := [name for name in volumes if name.endswith("*")]:
                related += [each for each in self._draft.all(Volume) if is_reserved(name_of(each), patterns)]
        return volumes | (ids & {*used, *(each.id for each in related)})


def _protected(reader: StoreReader) -> list[Service]:
    """Returns the privileged services, and those that share a pod, volume or directory with them."""
    services = reader.all(Service)
    required = {service.id: _privileges(reader, service) for service in services}
    privileged = [each for each in services if not all(is_covered(item, _DEFAULT_POLICY) for item in required[each.id])]
    ids = {mate.id for service in privileged for mate in (service, *pod_services(reader, service))}
    volumes = {pattern for service in privileged for pattern in volume_patterns(reader, service)}
    directories = {path for service in privileged for path in _data_directories(required[service.id])}

    def shares_data(service: Service) -> bool:
        if any(is_reserved(name, volumes) for name in volume_patterns(reader, service)):
            return True
        return any(paths_overlap(own, path) for own in _data_directories(required[service.id]) for path in directories)

    return [service for service in services if service.id in ids or shares_data(service)]


def _privileges(reader: StoreReader, service: Service) -> set[str]:
    templates = active_templates(reader, service)
    if service.outcome == RELEASE_OUTCOME_FAILED:  # The next update would roll back to the previous version.
        templates.append(service.previous.spec.task)
    return {
        rule_for(privilege)
        for task in templates
        for privilege in required_by_container(task.container, network_needs(reader, task, {}))
    }


def _data_directories(privileges: Iterable[str]) -> list[str]:
    binds = (path for kind, path in map(split_path, privileges) if kind in (BIND, BIND_READ_ONLY))
    return [path for path in binds if not amounts_to_root(BIND + path)]
