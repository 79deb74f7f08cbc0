"""Looks up this node's tasks, their networks and the node itself for the local control API.

Only the objects that the current caller may see are returned.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from orch_agent.assignments import AssignedObjects
from orch_agent.local_control.events import ContainerEventRecorder
from orch_agent.local_control.scope import is_visible
from orch_agent.session.calls import NodeCallHandler
from orch_agent.session.relay import RelayServer
from orch_agent.task.controller import TaskController
from orch_model.access.teams import TeamsByName
from orch_model.name_resolution import Names, best_matches, current_tasks, task_names
from orch_model.reader_view import hide_environment_and_commands
from orch_model.resource_pressure import hide_consumers
from orch_model.services.modes import is_standalone
from orch_model.stored_variables import HIDDEN
from orch_model.templates.placeholders import slot_name
from orch_model.volumes.drivers import redact
from orch_proto import types_pb2 as types
from orch_proto.control_pb2 import Filter
from orch_proto.objects_pb2 import Network, Node, Object, Task
from orch_rpc.authorization import current_call
from orch_rpc.caller_categories import is_reader
from orch_rpc.errors import Denial, InvalidArgument, NotFound, Unavailable

type LocalObject = Node | Network | Task
LOCAL_KINDS: Final = {
    types.OBJECT_KIND_NODE: "node",
    types.OBJECT_KIND_NETWORK: "network",
    types.OBJECT_KIND_TASK: "task",
}


def needs_manager(what: str) -> Unavailable:
    """Returns the error for a request that only a manager can serve."""
    return Unavailable(f"cannot {what}", "no manager is available on this node", "run the command on a working manager")


@dataclass(slots=True)
class LocalView:
    """The local control API's view of the running agent, in which it looks up this node's tasks and networks."""

    #: The latest Node object from the leader. Until one arrives, only the ID and description are set.
    node: Node
    controllers: Mapping[str, TaskController]
    calls: NodeCallHandler
    relay: RelayServer
    events: ContainerEventRecorder
    #: Returns the teams, as the leader last sent them.
    teams: Callable[[], TeamsByName]
    #: Runs a coroutine until it ends or the agent stops.
    spawn: Callable[[Any], object]
    #: Returns the current assignments.
    assigned: Callable[[], AssignedObjects]
    #: Returns whether the node has a session with the leader.
    has_leader: Callable[[], bool]

    def select(self, kind: types.ObjectKind.ValueType, filters: Sequence[Filter]) -> list[LocalObject]:
        """Returns this node's objects of one kind that match the filters and that the caller may see, oldest first.

        Raises:
            Unavailable: this object kind or one of the filters requires a manager.
        """
        items = [item for item in self._all(kind) if is_visible(item)]
        for key in {condition.key for condition in filters}:
            values = [value for condition in filters if condition.key == key for value in condition.values]
            items = [item for item in items if any(self._matches(item, key, value) for value in values)]
        return sorted(items, key=lambda item: (item.meta.created_at_unix_ms, item.id))

    def resolve(self, kind: types.ObjectKind.ValueType, reference: str) -> LocalObject:
        """Finds an object on this node by ID, name or ID prefix, among those that the caller may see.

        A slot name resolves to the slot's current task.

        Raises:
            NotFound: the object is not on this node, or belongs to another owner.
            InvalidArgument: the reference is ambiguous.
        """
        what = f"cannot find '{reference}'"
        items = self._all(kind) if kind in LOCAL_KINDS else ()
        found: list[Any] = best_matches(reference, filter(is_visible, items), _names_of)
        if kind == types.OBJECT_KIND_TASK:
            found = current_tasks(reference, found)
        if not found:
            why = "it is not on this node"
            if current_call().caller.team:
                why += ", or it does not belong to your team"
            # Another team's object looks like a missing one. Only the audit log tells them apart.
            denial = Denial.SCOPE if best_matches(reference, items, _names_of) else None
            raise NotFound(what, why, "run the command on a manager", denial=denial)
        if len(found) > 1:
            raise InvalidArgument(what, f"it is ambiguous: {len(found)} {LOCAL_KINDS[kind]}s match", "use the full ID")
        item: LocalObject = found[0]
        return item

    def _all(self, kind: types.ObjectKind.ValueType) -> Iterable[LocalObject]:
        controllers = self.controllers.values()
        if kind == types.OBJECT_KIND_TASK:
            # After a reboot, a container that had stopped has no controller.
            others = (task for key, task in self.assigned().tasks.items() if key not in self.controllers)
            return [*filter(is_standalone, others), *(controller.snapshot() for controller in controllers)]
        if kind == types.OBJECT_KIND_NETWORK:
            return {
                key: item for controller in controllers for key, item in controller.dependencies.networks.items()
            }.values()
        if kind == types.OBJECT_KIND_NODE:
            return [self.node]
        raise needs_manager("list the cluster's objects")

    def _matches(self, item: LocalObject, key: str, value: str) -> bool:
        if key == "id":
            return item.id.startswith(value)
        if key == "name":
            return value in _name_of(item)
        if key == "node":
            return self.node.id.startswith(value) or value == _name_of(self.node)
        if key == "service":
            return isinstance(item, Task) and (item.service_id.startswith(value) or item.service_name == value)
        raise needs_manager(f"filter by '{key}'")


def public_object(item: LocalObject) -> Object:
    """Returns a copy of an object, wrapped in an `Object` message, that is safe to show to the current caller.

    Volume passwords are redacted, as are the names of other teams' consumers in a node's resource pressure. Readers
    get nothing that may contain a stack's stored variables.
    """
    wrapper = Object()
    getattr(wrapper, type(item).__name__.lower()).CopyFrom(item)
    for mount in wrapper.task.spec.container.mounts:
        redact(mount.volume.driver.options)
    if wrapper.task.has_stored_variables and is_reader(current_call().caller):
        _hide_from_readers(wrapper.task)
    hide_consumers(wrapper.node, current_call().caller.may_see)
    if wrapper.HasField("node"):
        wrapper.node.ClearField("network_problems")  # they name the services of all teams
    return wrapper


def _hide_from_readers(task: Task) -> None:
    hide_environment_and_commands(task.spec.container)
    # These texts may quote a command. Only managers know the stored values, so a node hides the whole text.
    status = task.status
    for part, name in ((status, "error"), (status, "output"), (status.health, "last_output")):
        if getattr(part, name):
            setattr(part, name, HIDDEN)


def _names_of(item: LocalObject) -> Names:
    return task_names(item) if isinstance(item, Task) else Names((item.id,), (_name_of(item),))


def _name_of(item: LocalObject) -> str:
    if isinstance(item, Task):
        return slot_name(item)
    return item.description.hostname if isinstance(item, Node) else item.spec.annotations.name
