"""Restricts a team's members to their own team's objects when they use this node's local API."""

from collections.abc import Callable, Iterable
from typing import Any, override

from orch_model.access.teams import TeamsByName, name_owner, stated_team
from orch_model.labels import NAMESPACE_LABEL
from orch_model.nodes import READ_ONLY_CALLS
from orch_model.volumes.anonymous import is_anonymous_of
from orch_proto.control_pb2 import ObjectEvent
from orch_proto.node_pb2 import NodeCallResult
from orch_proto.objects_pb2 import Config, Network, Node, Secret, Task
from orch_proto.types_pb2 import OBJECT_KIND_IMAGE, OBJECT_KIND_VOLUME
from orch_rpc.authorization import ServerPolicy, current_call
from orch_rpc.callers import Caller
from orch_rpc.errors import PermissionDenied
from orch_rpc.method_access import cannot, method_named


class DaemonPolicy(ServerPolicy):
    """The authorisation policy for team members who call orchd's local socket.

    `teams` returns the teams that this node knows.
    """

    def __init__(self, teams: Callable[[], TeamsByName]) -> None:
        self._teams = teams

    @override
    def resolve_team(self, caller: Caller) -> str:
        """Returns the name of the team that a caller's credentials state.

        A team that this node does not know yet is accepted too, since it owns nothing here.
        """
        team = stated_team(self._teams(), caller.team)
        return team.name if team else caller.team

    @override
    def check_scope(self, caller: Caller, method: str, request: Any) -> None:
        """Raises PermissionDenied if a team member's request is one that only a manager could authorise."""
        check_local_scope(caller, method, request)


def check_local_scope(caller: Caller, method: str, request: Any) -> None:
    """Checks that orchd can authorise a team member's request without a manager.

    Only read-only node calls, and methods that are open to teams on a worker, are allowed. Image commits are not. This
    implements `ServerPolicy.check_scope` for the daemon.

    Raises:
        PermissionDenied: only a manager could check the request.
    """
    reads_node = method == "Control/CallNodes" and request.call.WhichOneof("call") in READ_ONLY_CALLS
    names_image = method == "Control/Exec" and request.start.task_call.HasField("image_commit")
    is_open_to_teams = method_named(method).teams_on_worker or reads_node
    if names_image or not is_open_to_teams:
        why = f"{caller} is limited to a team, and this node is a worker"
        raise PermissionDenied(cannot(method, request), why, "use a manager")


def stack_of(item: Task | Network | Secret | Config) -> str:
    """Returns the name of an object's stack, or an empty string."""
    labels = item.service_labels if isinstance(item, Task) else item.spec.annotations.labels
    return labels.get(NAMESPACE_LABEL, "") if item.stack_id else ""


def is_visible(item: Node | Task | Network | Secret | Config) -> bool:
    """Returns whether the current caller may read an object."""
    return isinstance(item, Node) or current_call().caller.may_see(item.team)


def filter_for_team(result: NodeCallResult, tasks: Iterable[Task], teams: TeamsByName) -> None:
    """Removes from a node call's result, in place, whatever the current caller's team may not see.

    That is the volumes, task statistics and usage history of other owners, and the per-item disk usage. Nothing is
    removed for a caller who is not limited to a team.
    """
    if not (team := current_call().caller.team):
        return
    visible = {task.id: task.service_id for task in tasks if is_visible(task)}
    for volume in list(result.volume_list.volumes):
        stack = volume.labels.get(NAMESPACE_LABEL, "")
        if not is_anonymous_of(team, volume.name, volume.labels) and not has_volume(teams, team, volume.name, stack):
            result.volume_list.volumes.remove(volume)
    for stats in list(result.task_stats.stats):
        if stats.task_id not in visible:
            result.task_stats.stats.remove(stats)
    service_ids = set(visible.values())
    for index in reversed(range(len(result.usage.series))):
        if result.usage.series[index].service_id not in service_ids:
            del result.usage.series[index]
    for usage in result.disk_usage.usages:
        usage.ClearField("item_bytes")


def has_volume(teams: TeamsByName, team: str, name: str, stack: str) -> bool:
    """Returns whether a volume belongs to a team, going by the volume's name and the stack in its label.

    The team must own both names. The node has to rely on names, because only the managers have the volume's record.
    """
    return name_owner(teams, name) == team == name_owner(teams, stack or name)


def is_event_visible(event: ObjectEvent, teams: TeamsByName) -> bool:
    """Returns whether the current caller may read an event of this node.

    Image events are visible to everyone, because every user may list all of a node's images.
    """
    caller = current_call().caller
    if event.kind == OBJECT_KIND_IMAGE or caller.may_see(event.team):
        return True
    is_about_volume = event.kind == OBJECT_KIND_VOLUME and "container" not in event.attributes
    return is_about_volume and has_volume(teams, caller.team, event.name, event.stack)
