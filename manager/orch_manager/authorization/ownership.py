"""Decides which objects a caller may see.

The members of a team see the team's objects, the networks that it may join, the nodes and the cluster. Callers without
a team see everything.
"""

import shlex
from collections.abc import Iterable
from typing import Final

from orch_manager.state.owners import all_teams, may_join, owner_by_name, owner_of, team_of
from orch_manager.state.queries import Predicate, predicate
from orch_manager.store.schema import Kind, StoreObject
from orch_manager.store.tables import StoreReader
from orch_model.access.teams import stated_team, team_names
from orch_model.volumes.anonymous import is_anonymous_of
from orch_proto.control_pb2 import Filter
from orch_proto.node_pb2 import NodeCallResult
from orch_proto.objects_pb2 import Cluster, Network, Node, Service, Task, Volume
from orch_rpc.authorization import current_call, without_team
from orch_rpc.callers import Caller
from orch_rpc.errors import Denial, PermissionDenied

#: How a message refers to a service that the caller may not read.
HIDDEN_SERVICE: Final = "a service outside your stacks"


def resolve_team(reader: StoreReader, caller: Caller) -> str:
    """Returns the name of the existing team that a caller's certificate or socket refers to.

    This implements `ServerPolicy.resolve_team` for a manager. Raises PermissionDenied if there is no such team.
    """
    team = stated_team(all_teams(reader), caller.team)
    if team is None:
        raise without_team(caller)
    return team.name


def out_of_scope(team: str, what: str) -> PermissionDenied:
    """Returns the error for something that does not belong to the caller's team."""
    return PermissionDenied(
        f"cannot access {what}",
        f"it does not belong to team {team}, which has the names {team_names(team)} unless they are reserved",
        f"use one of your own (see orch team inspect {team}), or ask an admin",
        denial=Denial.SCOPE,
    )


def not_shared(team: str, name: str) -> PermissionDenied:
    """Returns the error for a network that a team may not join."""
    return PermissionDenied(
        f"cannot access network {name}",
        f"it does not belong to team {team}, and it is not shared with it",
        f"use one of your own, or ask an admin to run: orch team update {team} --network {shlex.quote(name)}",
        denial=Denial.SCOPE,
    )


def is_visible(reader: StoreReader, item: StoreObject) -> bool:
    """Returns whether the current caller may read an object."""
    return _is_visible(reader, current_call().caller, item)


def is_name_visible(reader: StoreReader, kind: Kind, name: str) -> bool:
    """Returns whether the current caller may see the object of a kind with this name, even if there is none.

    A team member may if the object belongs to the team, or would belong to it because of its name. Other callers always
    may.
    """
    team = current_call().caller.team
    return not team or owner_by_name(reader, kind, name) == team


def _is_visible(reader: StoreReader, caller: Caller, item: StoreObject) -> bool:
    if not caller.team or isinstance(item, Cluster | Node):
        return True
    if isinstance(item, Network):
        return item.spec.ingress or may_join(team_of(reader, caller.team), item)
    return caller.may_see(owner_of(item))


def visible_matches(reader: StoreReader, filters: Iterable[Filter]) -> Predicate:
    """Returns a predicate for the objects that match the filters and that the current caller may read.

    Raises:
        InvalidArgument: a filter is not valid.
    """
    caller = current_call().caller
    matches = predicate(reader, filters)
    return lambda item: _is_visible(reader, caller, item) and matches(item)


def filter_for_team(reader: StoreReader, result: NodeCallResult) -> None:
    """Removes other owners' volumes, task statistics and usage from a node's response, in place.

    It changes nothing unless the current caller is a member of a team.
    """
    team = current_call().caller.team
    if not team:
        return
    for usage in result.disk_usage.usages:
        usage.ClearField("item_bytes")
    volumes = result.volume_list.volumes
    stats = result.task_stats.stats
    series = result.usage.series
    for index in reversed(range(len(volumes))):
        name = volumes[index].name
        labels = volumes[index].labels
        if not is_anonymous_of(team, name, labels) and not is_name_visible(reader, Volume, name):
            del volumes[index]
    for index in reversed(range(len(stats))):
        task = reader.get(Task, stats[index].task_id)
        if task is None or task.team != team:
            del stats[index]
    for index in reversed(range(len(series))):
        # Check the service, because a finished task may be gone from the store.
        service = reader.get(Service, series[index].service_id)
        if service is None or service.team != team:
            del series[index]
