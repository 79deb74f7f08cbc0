"""Determines who owns an object: a team, or the administrators. See decision 95.

The owner is stored when the object is created. An object in a stack gets the stack's owner, and any other object gets
the owner that its name implies. Only `orch_manager.teams` changes an owner afterwards.
"""

from collections.abc import Mapping
from typing import Any, Final

from orch_manager.store.schema import Kind, StoreObject
from orch_manager.store.tables import StoreReader, cluster_of
from orch_model.access.teams import ADMINISTRATORS, TeamsByName, default_network_name, name_owner, team_with_name
from orch_model.labels import NAMESPACE_LABEL
from orch_model.volumes.anonymous import creator_key
from orch_proto.objects_pb2 import Config, Network, Secret, Service, Stack, Task, Volume, VolumeCopy
from orch_proto.specs_pb2 import ConfigSpec, NetworkSpec, SecretSpec, ServiceSpec, Team, VolumeSpec

#: The objects that a team can own.
Owned = Stack | Service | Task | Network | Secret | Config | Volume
#: The kind of stored object for each type of spec that a team can own.
OWNED_KINDS: Final[Mapping[type, Kind]] = {
    ServiceSpec: Service,
    NetworkSpec: Network,
    SecretSpec: Secret,
    ConfigSpec: Config,
    VolumeSpec: Volume,
}


def all_teams(reader: StoreReader) -> TeamsByName:
    """Returns the cluster's teams, by name."""
    return cluster_of(reader).teams


def team_of(reader: StoreReader, owner: str) -> Team:
    """Returns the Team object with an owner's permissions and quota.

    For the administrators, the result is an empty Team, without a quota or constraints.
    """
    return all_teams(reader).get(owner) or Team(name=owner)


def owner_of(item: StoreObject) -> str:
    """Returns the name of the team that owns a stored object, or `ADMINISTRATORS`."""
    return item.team if isinstance(item, Owned) else ADMINISTRATORS


def owner_by_name(reader: StoreReader, kind: Kind, name: str) -> str:
    """Returns the team that owns the object with this kind and name, or `ADMINISTRATORS`.

    If there is no such object, the result is who would own a new object with that name outside a stack.
    """
    if found := reader.find(kind, name=name):
        return owner_of(found[0])
    if kind is Volume and creator_key(name):
        return _anonymous_volume_owner(reader, name)
    team = team_with_name(all_teams(reader), name)
    # A team always owns its default network, even if the administrators have kept the stack that has the team's name.
    if team is not None and kind is Network and name == default_network_name(team.name):
        return team.name
    return name_owner(all_teams(reader), name)


def _anonymous_volume_owner(reader: StoreReader, name: str) -> str:
    """Returns the owner of the service that keeps an anonymous volume, or else of the stack that has left it behind."""
    copies = reader.find(VolumeCopy, volume=name)
    owned = (copy for copy in copies if copy.anonymous_path and not copy.left_by.stack)
    keepers = (entry.service_name for copy in owned for entry in copy.replicas)
    if service := next(keepers, ""):
        return owner_by_name(reader, Service, service)
    stack = next((copy.left_by.stack for copy in copies if copy.left_by.stack), "")
    return owner_by_name(reader, Stack, stack) if stack else name_owner(all_teams(reader), name)


def owner_of_new(reader: StoreReader, kind: Kind, spec: Any) -> str:
    """Returns the team that will own an object which is created on its own, rather than by a deploy.

    A container that is modelled on a service gets that service's owner. Otherwise the stack in the object's label
    decides, or else the object's name.
    """
    if kind is Service and (model := reader.get(Service, spec.task.standalone.like_service_id)):
        return model.team
    # A volume's data may already exist without a Volume object, so a label must not decide who owns it.
    if kind is not Volume and (stack := stack_label(spec)):
        return owner_by_name(reader, Stack, stack)
    return owner_by_name(reader, kind, spec.annotations.name)


def stack_label(spec: Any) -> str:
    """Returns the stack name in a spec's namespace label, or an empty string if it has no such label."""
    return str(spec.annotations.labels.get(NAMESPACE_LABEL, ""))


def may_join(team: Team, network: Network) -> bool:
    """Returns whether a team may attach to a network, because the team owns it or it is shared with the team."""
    return network.team == team.name or network.spec.annotations.name in team.networks
