"""Admission checks that keep teams and administrators from interfering with each other.

A team must not take ports or subnets that other owners need. Administrators get a warning if their services depend on
something that a team controls.
"""

import ipaddress
from collections.abc import Collection, Iterable, Iterator

from orch_manager.admission.permissions import volume_owner
from orch_manager.ipam.planning import cluster_range_check
from orch_manager.state.objects import used_ids
from orch_manager.state.owners import all_teams
from orch_manager.state.queries import label_of, name_of
from orch_manager.store.tables import StoreReader
from orch_model.access.image_scope import image_owner
from orch_model.access.permissions import directories_of
from orch_model.access.privileges import paths_overlap
from orch_model.access.risks import source_directory
from orch_model.images.image_mounts import all_images
from orch_model.ingress.routes_and_ports import claimed_ports, numbered_ports
from orch_model.network.features import DIRECT_DRIVERS
from orch_model.network.published_ports import PortIndex, host_port_of
from orch_model.services.modes import mention
from orch_proto import defaults
from orch_proto.objects_pb2 import Config, Network, Secret, Service
from orch_proto.specs_pb2 import NetworkSpec, ServiceSpec
from orch_proto.types_pb2 import MOUNT_TYPE_BIND, MOUNT_TYPE_VOLUME
from orch_rpc.errors import PermissionDenied


def _port_count(spec: ServiceSpec, current: Service) -> int:
    """Returns how many ports a service occupies during a rollout: those in the new spec, and the old ones it keeps."""
    declared = set(map(host_port_of, numbered_ports(current, spec.endpoint.ports)))
    claimed = {host_port_of(port) for port in claimed_ports(current) if port.published_port}
    return len(spec.endpoint.ports) + len(claimed - declared)


def check_team_ports(reader: StoreReader, team: str, specs: Collection[ServiceSpec], what: str) -> None:
    """Checks that a team's specs stay within the team's port limit and publish no port of another owner.

    The limit leaves room for other owners in the nodes' port tables. Conflicts are rejected in host mode too, because
    the team's pending task could otherwise take the port while its owner's task restarts.

    Raises:
        PermissionDenied: the specs add too many ports, or a port that is taken.
    """
    if not team or not any(spec.endpoint.ports for spec in specs):
        return
    services = {name_of(item): item for item in reader.find(Service, team=team)}
    before = {name: _port_count(item.spec, item) for name, item in services.items()}
    after = {spec.annotations.name: _port_count(spec, services.get(spec.annotations.name, Service())) for spec in specs}
    total = sum((before | after).values())
    if total > max(defaults.TEAM_PORTS, sum(before.values())):  # A team above the limit may keep its ports.
        why = f"team {team} may publish {defaults.TEAM_PORTS} ports in total, and would have {total}"
        raise PermissionDenied(what, why, "publish fewer ports")
    foreign = PortIndex()
    current = set()
    for service in reader.all(Service):
        for port in claimed_ports(service):
            if service.team == team:
                current.add((name_of(service), host_port_of(port)))
            elif port.published_port:
                foreign.add(host_port_of(port), service.id)
    for spec in specs:
        for port in spec.endpoint.ports:
            is_new = port.published_port and (spec.annotations.name, host_port_of(port)) not in current
            if is_new and any(foreign.clashes(host_port_of(port))):
                why = f"{mention(spec)}: port {port.published_port} is published by a service outside team {team}"
                raise PermissionDenied(what, why, "publish another port")


def check_team_subnets(reader: StoreReader, team: str, spec: NetworkSpec, what: str) -> None:
    """Checks that a team's new network only uses subnets from the cluster's address pools.

    Every router makes a network's subnets unreachable from all other networks. An arbitrary subnet could therefore cut
    other stacks off from addresses outside the cluster.

    Raises:
        PermissionDenied: a subnet is outside the address pools, or overlaps a route on a node.
    """
    if not team or spec.driver in DIRECT_DRIVERS:
        return
    for subnet in (pool.subnet for pool in spec.ipam.pools if pool.subnet):
        if not cluster_range_check(reader)(ipaddress.ip_network(subnet, strict=False)):
            why = (
                f"team {team} cannot give network {spec.annotations.name} the subnet {subnet}: it is outside the "
                "cluster's address pools or overlaps a node's route, so other stacks would lose these addresses"
            )
            raise PermissionDenied(what, why, "leave out the subnet, or have an admin create and share the network")


def team_dependency_warnings(reader: StoreReader, specs: Iterable[ServiceSpec]) -> list[str]:
    """Returns a warning for each team that controls something which the administrators' service specs use.

    This covers networks, secrets, configs, images, volumes and host directories.
    """
    if not all_teams(reader):
        return []
    uses: dict[str, list[str]] = {}
    for spec in specs:
        for owner, thing in _used_things(reader, spec):
            if owner:
                uses.setdefault(owner, []).append(f"{thing} (used by {spec.annotations.name})")
    return [f"the members of team {team} control {', '.join(sorted(set(uses[team])))}" for team in sorted(uses)]


def _used_things(reader: StoreReader, spec: ServiceSpec) -> Iterator[tuple[str, str]]:
    """Yields (team, description) for each object, image and team-writable directory that a service spec uses.

    The team is an empty string for things that belong to the administrators.
    """
    teams, container = all_teams(reader), spec.task.container
    for object_id in used_ids(spec):
        if item := reader.get(Network, object_id) or reader.get(Secret, object_id) or reader.get(Config, object_id):
            yield item.team, f"{label_of(type(item))} {name_of(item)}"
    for source in all_images(container):
        yield image_owner(teams, source.image), f"image {source.image}"
    for mount in container.mounts:
        if mount.type == MOUNT_TYPE_VOLUME and mount.source:
            yield volume_owner(reader, mount.source), f"volume {mount.source}"
        elif mount.type == MOUNT_TYPE_BIND:
            for team in teams.values():
                for path, may_write in directories_of(team):
                    if may_write and paths_overlap(path, source_directory(mount.source)):
                        yield team.name, f"directory {path}"
