"""Checks that a team's specs use only the team's own objects and stay within the team's permissions.

The checks apply whoever writes the spec, even an administrator. `TeamPermissions` is consulted when a spec is written,
when a team is changed, and when old state is migrated to the current schema. Every stored spec and every unfinished
task of a team is therefore within the team's permissions, and nothing needs to be protected from its own team.
"""

import copy
import shlex
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from orch_manager.state import queries
from orch_manager.state.owners import OWNED_KINDS, all_teams, may_join, owner_by_name, owner_of, team_of
from orch_manager.state.queries import label_of, name_of
from orch_manager.state.volumes.copies import volume_sources
from orch_manager.store.schema import Kind
from orch_manager.store.tables import StoreReader
from orch_model.access.confinement import escalations
from orch_model.access.image_scope import image_owner
from orch_model.access.permissions import allows_host, allows_privilege, forbidden_settings, format_ports, lists_port
from orch_model.access.privileges import ADMIN_SOCKET, all_privileges, required_by_container, required_to_mount
from orch_model.access.risks import fewest_rules, rule_for
from orch_model.access.task_access import socket_access
from orch_model.access.teams import ADMINISTRATORS, describe_owner, name_owner
from orch_model.images.image_mounts import all_images
from orch_model.ingress.route_secrets import route_secrets
from orch_model.ingress.syntax import route_name
from orch_model.labels import NAMESPACE_LABEL
from orch_model.network.features import required_features
from orch_model.services.modes import mention
from orch_model.services.pods import sidecar_target
from orch_model.services.secret_variables import secret_references
from orch_model.volumes.anonymous import creator_key
from orch_model.volumes.drivers import FileSystem, file_system_of, is_local_driver
from orch_proto import defaults
from orch_proto.objects_pb2 import Config, Network, Secret, Service, Stack, Task, Volume
from orch_proto.specs_pb2 import ContainerSpec, NetworkSpec, ServiceSpec, TaskSpec, Team, VolumeSpec
from orch_proto.types_pb2 import MOUNT_TYPE_VOLUME, PORT_PROTOCOL_UDP, Mount, NetworkAttachmentConfig, PortConfig
from orch_rpc.authorization import current_call
from orch_rpc.errors import Denial, PermissionDenied


class Excess(NamedTuple):
    """A permission violation: something in a spec that the spec's team may not use."""

    #: A phrase that completes "the spec uses ...", such as "port 80".
    what: str
    #: The option of `orch team update` that would allow this, and the option's value. Empty if no option can.
    option: str = ""
    value: str = ""
    denial: Denial = Denial.SCOPE
    #: The host and path of the route that causes the violation, or "" if no route does.
    route: str = ""


class TeamPermissions:
    """Finds everything in a team's specs that belongs to another owner or exceeds the team's permissions.

    The references in the specs must already be resolved to IDs.

    Args:
        reader: the cluster state.
        team: the name of the team.
        new_networks: the networks that the same request creates, by ID.
        new_services: the names of the services that the same request writes.
    """

    def __init__(
        self,
        reader: StoreReader,
        team: str,
        new_networks: Mapping[str, NetworkSpec] | None = None,
        new_services: Collection[str] = (),
    ) -> None:
        self._reader = reader
        self._team = team_of(reader, team)
        self._new_networks = new_networks or {}
        self._new_services = new_services

    def check(self, specs: Collection[Any], what: str) -> None:
        """Checks specs of any kind against the team's permissions. The administrators' specs always pass.

        Raises:
            PermissionDenied: a spec uses something that the team may not. The message lists every violation and, if
                there is one, the command that would allow them all.
        """
        if not self._team.name:
            return
        found = {}
        for spec in specs:
            if excesses := [*self.excesses(spec), *self._name(spec)]:
                found[_mention(spec)] = excesses
        if not found:
            return
        everything = [excess for excesses in found.values() for excess in excesses]
        current_call().privileges = tuple(fewest_rules(item.value for item in everything if item.option == "--allow"))
        why = "; ".join(describe_excesses(subject, excesses) for subject, excesses in found.items())
        advice = "leave that out, or have an admin run it under a name that is not the team's"
        if any(excess.denial == Denial.SCOPE and not excess.option for excess in everything):
            advice = f"use the team's own objects (named like {self._team.name}_data), {advice}"
        if command := allowing_command(self._team, everything, self._used_ports(specs)):
            advice = f"leave that out, or have an admin run: {command}"
        raise PermissionDenied(
            what,
            f"it exceeds what team {self._team.name} may use: {why}",
            advice,
            denial=everything[0].denial,
            route=next((excess.route for excess in everything if excess.route), ""),
        )

    def _name(self, spec: Any) -> Iterator[Excess]:
        """Yields a violation if an object's own name is reserved for another owner.

        That is a name of another team, or of the default network for standalone containers. An administrator may give a
        team's object any other name.
        """
        kind, name = OWNED_KINDS[type(spec)], spec.annotations.name
        owner = owner_by_name(self._reader, kind, name)
        is_default_network = kind is Network and name == defaults.STANDALONE_NETWORK
        is_relied_on = owner != ADMINISTRATORS or is_default_network
        if owner != self._team.name and is_relied_on:
            yield Excess(f"a name of {describe_owner(owner)}")

    def _used_ports(self, specs: Iterable[Any]) -> set[int]:
        services = [item.spec for item in self._reader.find(Service, team=self._team.name)]
        services += [spec for spec in specs if isinstance(spec, ServiceSpec)]
        return published_ports(services)

    def excesses(self, spec: Any) -> Iterator[Excess]:
        """Yields the permission violations in the spec of a service, network, secret, config or volume."""
        yield from self._labels(spec.annotations.labels)
        if isinstance(spec, ServiceSpec):
            yield from self._service(spec)
        elif isinstance(spec, NetworkSpec):
            yield from self._network(spec)
        elif isinstance(spec, VolumeSpec):
            yield from self._volume(spec)
        else:
            yield from _settings(escalations(spec))

    def task_excesses(self, spec: TaskSpec) -> Iterator[Excess]:
        """Yields the violations of the team's permissions in a task spec, such as privileges and foreign objects."""
        yield from self._foreign_objects(spec)
        spec = copy.deepcopy(spec)
        for mount in spec.container.mounts:
            if mount.volume.HasField("driver") and self._is_foreign_volume(mount):
                mount.volume.ClearField("driver")  # An error must not reveal the options of another owner's volume.
        needs = network_needs(self._reader, spec, self._new_networks)
        for excess in self._privileges(all_privileges(spec.container, needs)):
            yield excess._replace(what=excess.what + _volumes_needing(excess.value, spec.container))
        yield from _settings(forbidden_settings(spec))
        access = socket_access(spec.container)
        if access is not None and access.team not in ("", self._team.name, self._team.former_prefix):
            yield Excess(f"a Docker socket for {access.team}", denial=Denial.PRIVILEGES)

    def _service(self, spec: ServiceSpec) -> Iterator[Excess]:
        yield from self.task_excesses(spec.task)
        yield from _settings(escalations(spec))
        for name in (sidecar_target(spec.task), *(item.service for item in spec.depends_on)):
            if name and name not in self._new_services and not self._has_name(Service, name):
                yield Excess(f"service {name}")
        for route in spec.endpoint.routes:
            for use in route_secrets([route]):
                yield from (excess._replace(route=route_name(route)) for excess in self._content(Secret, use.id))
            if not allows_host(self._team, route.host):
                yield Excess(f"the host {route.host}", "--domain", route.host, route=route_name(route))
        yield from self._ports(spec.endpoint.ports)

    def _ports(self, ports: Iterable[PortConfig]) -> Iterator[Excess]:
        """Yields a violation for each published port number that the team may not choose.

        Ports whose number the cluster assigns are always allowed.
        """
        for item in ports:
            port = item.published_port
            # Tasks use the high UDP ports as source ports, so a team that published one would receive the replies to
            # other owners' traffic.
            is_source_port = item.protocol == PORT_PROTOCOL_UDP and port > defaults.TEAM_LAST_UDP_PORT
            if not port or lists_port(self._team, port):
                continue
            if any(lists_port(other, port) for other in all_teams(self._reader).values()):
                yield Excess(f"port {port} of another team")
            # If the team has a list of allowed ports, that list replaces the default range.
            elif self._team.ports or port < defaults.TEAM_FIRST_PORT or is_source_port:
                yield Excess(f"port {port}", "--ports", str(port))

    def _network(self, spec: NetworkSpec) -> Iterator[Excess]:
        required = required_by_container(ContainerSpec(), required_features(spec))
        yield from self._privileges(required)
        rest = copy.deepcopy(spec)
        if required:  # The privileges cover the driver and its options, so those are not checked again.
            rest.ClearField("driver")
            rest.ClearField("driver_options")
        yield from _settings(escalations(rest))

    def _volume(self, spec: VolumeSpec) -> Iterator[Excess]:
        rest = copy.deepcopy(spec)
        is_mounted = spec.driver_options and is_local_driver(spec.driver)
        if is_mounted and (required := required_to_mount(FileSystem.parse(spec.driver_options))):
            yield from self._privileges(required)
            rest.ClearField("driver_options")
        yield from _settings(escalations(rest))

    def _privileges(self, required: Iterable[str]) -> Iterator[Excess]:
        for privilege in map(rule_for, required):
            if not allows_privilege(self._team, privilege):
                yield Excess(privilege, "" if privilege == ADMIN_SOCKET else "--allow", privilege, Denial.PRIVILEGES)

    def _foreign_objects(self, spec: TaskSpec) -> Iterator[Excess]:
        container = spec.container
        yield from self._labels(container.labels)
        model = self._reader.get(Service, spec.standalone.like_service_id)
        if model is not None and model.team != self._team.name:
            yield Excess("the settings of another owner's service")
        for secret in secret_references(container):
            yield from self._content(Secret, secret.secret_id)
        for config in container.configs:
            yield from self._content(Config, config.config_id)
        for attachment in spec.networks:
            yield from self._attachment(attachment)
        for mount in container.mounts:
            yield from self._labels(mount.volume.labels)
            if self._is_foreign_volume(mount):
                yield Excess(f"volume {mount.source}")
        for source in all_images(container):
            if image_owner(all_teams(self._reader), source.image) not in (ADMINISTRATORS, self._team.name):
                yield Excess(f"image {source.image} of another team")

    def _content(self, kind: Kind, object_id: str) -> Iterator[Excess]:
        """Yields a violation if a secret or config belongs to another owner.

        An ID that is not in the store passes, because the object is either created by the same deploy or has been
        deleted.
        """
        item = self._reader.get(kind, object_id)
        if item is not None and owner_of(item) != self._team.name:
            yield Excess(f"{label_of(kind)} {name_of(item)}")

    def _attachment(self, attachment: NetworkAttachmentConfig) -> Iterator[Excess]:
        network = self._reader.get(Network, attachment.target)
        if network is None or network.team == self._team.name:
            return
        if not may_join(self._team, network):
            yield Excess(f"network {name_of(network)}", "--network", name_of(network))
        for address in filter(None, (attachment.ipv4_address, attachment.ipv6_address)):
            yield Excess(f"the fixed address {address} on the shared network {name_of(network)}")

    def _labels(self, labels: Mapping[str, str]) -> Iterator[Excess]:
        """Yields a violation if the stack namespace label names a stack outside the team.

        Filters, short service names and metrics all trust this label.
        """
        stack = labels.get(NAMESPACE_LABEL)
        if stack is not None and not self._has_name(Stack, stack):
            yield Excess(f"the label {NAMESPACE_LABEL}={stack}")

    def _has_name(self, kind: Kind, name: str) -> bool:
        return owner_by_name(self._reader, kind, name) == self._team.name

    def _is_foreign_volume(self, mount: Mount) -> bool:
        return mount.type == MOUNT_TYPE_VOLUME and bool(mount.source) and not self._has_volume(mount.source)

    def _has_volume(self, source: str) -> bool:
        start, placeholder, _ = source.partition("{{")
        if not placeholder:
            return volume_owner(self._reader, source) == self._team.name
        # A placeholder can expand to anything, so the team must own every volume name with this prefix.
        if name_owner(all_teams(self._reader), source) != self._team.name:
            return False
        if any(entry.startswith(start) for entry in self._team.reserved_names):
            return False
        return all(item.team == self._team.name for item in self._reader.all(Volume) if name_of(item).startswith(start))


def volume_owner(reader: StoreReader, name: str) -> str:
    """Returns the name of the team that owns a volume, or `ADMINISTRATORS`.

    An anonymous volume belongs to the team of the service or task that created it. It can outlive its creator and pass
    to another container, and then belongs to the team of the container that mounts it.
    """
    key = creator_key(name)
    if not key:
        return owner_by_name(reader, Volume, name)
    if creator := reader.get(Service, key) or reader.get(Task, key):
        return creator.team
    for container in queries.containers(reader):
        if container.team and name in volume_sources(container.spec.task):
            return container.team
    return ADMINISTRATORS


def network_needs(reader: StoreReader, spec: TaskSpec, new_networks: Mapping[str, NetworkSpec]) -> Iterator[str]:
    """Yields the node features that a task's networks require, from which the task's network privileges follow.

    `new_networks` has the specs of the networks that are not stored yet, by ID.
    """
    for attachment in spec.networks:
        network = reader.get(Network, attachment.target)
        yield from required_features(network.spec if network else new_networks.get(attachment.target, NetworkSpec()))


def published_ports(specs: Iterable[ServiceSpec]) -> set[int]:
    """Returns the port numbers that these specs publish explicitly, without those that the cluster assigns."""
    return {port.published_port for spec in specs for port in spec.endpoint.ports if port.published_port}


def _volumes_needing(privilege: str, container: ContainerSpec) -> str:
    """Returns a message suffix that names the volumes whose file system type requires a privilege, or "".

    The stack file does not name such a privilege, so the user could not otherwise tell why it is needed.
    """
    return "".join(
        f" (to mount volume {mount.source} of type {file_system.type})"
        for mount in container.mounts
        if (file_system := file_system_of(mount)) and privilege in required_to_mount(file_system)
    )


def describe_excesses(subject: str, excesses: Iterable[Excess]) -> str:
    """Returns an error clause that lists a spec's violations, such as "service shop_web uses host-network, port 80"."""
    return f"{subject} uses {', '.join(dict.fromkeys(excess.what for excess in excesses))}"


def allowing_command(team: Team, excesses: Sequence[Excess], used_ports: Iterable[int]) -> str:
    """Returns the `orch team update` command that would permit all these violations, or "" if no command can.

    A team's list of ports replaces the default range, so the suggested list also includes `used_ports`, the ports that
    the team already publishes.
    """
    if not all(excess.option for excess in excesses):
        return ""

    def values(option: str) -> list[str]:
        return sorted({excess.value for excess in excesses if excess.option == option})

    options = [("--allow", rule) for rule in fewest_rules(values("--allow"))]
    options += [(option, value) for option in ("--domain", "--network") for value in values(option)]
    if ports := values("--ports"):
        ports = sorted({*ports, *(str(port) for port in used_ports if not lists_port(team, port))}, key=int)
        options.append(("--ports", ",".join(filter(None, [format_ports(team), *ports]))))
    return shlex.join(["orch", "team", "update", team.name, *(word for pair in options for word in pair)])


def set_team_constraints(spec: TaskSpec, team: Team) -> None:
    """Copies a team's placement constraints into a task spec."""
    # An unconditional assignment would add an empty placement message to the spec.
    if spec.placement.team_constraints != team.constraints:
        spec.placement.team_constraints[:] = team.constraints


def _settings(forbidden: Iterable[str]) -> Iterator[Excess]:
    return (Excess(what, denial=Denial.PRIVILEGES) for what in forbidden)


def _mention(spec: Any) -> str:
    if isinstance(spec, ServiceSpec):
        return mention(spec)
    return f"{spec.DESCRIPTOR.name.removesuffix('Spec').lower()} {spec.annotations.name}"
