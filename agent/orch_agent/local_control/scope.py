"""Access checks on this node for deployers and for users with a stack prefix.

A node has no list of the cluster's stacks, so it denies access unless it can prove that the object belongs to the user.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final

from orch_agent.task.controller import TaskController
from orch_model.access.confinement import escalations
from orch_model.access.node_policy import Policy, how_to_grant
from orch_model.access.privileges import required_by_task
from orch_model.access.shared_data import SharedData
from orch_model.access.stack_prefix import covered_stacks, is_anonymous_within, is_surely_owned
from orch_model.labels import NAMESPACE_LABEL
from orch_model.nodes import READ_ONLY_CALLS
from orch_model.volumes.drivers import RESERVED_PREFIXES
from orch_proto.node_pb2 import NodeCallResult
from orch_proto.objects_pb2 import Config, Network, Node, Secret, Task
from orch_proto.types_pb2 import MOUNT_TYPE_VOLUME
from orch_rpc.access import is_admin, require_socket_access
from orch_rpc.authorization import current_call
from orch_rpc.callers import Caller
from orch_rpc.errors import Denial, PermissionDenied

#: The handlers of these methods apply the prefix themselves.
_SCOPED_METHODS: Final = frozenset(
    {
        "Daemon/NodeInfo",
        "Daemon/ContainerEvents",
        "Control/Get",
        "Control/List",
        "Control/Watch",
        "Control/Logs",
        "Control/Exec",
        "Control/ReportRefusal",
    }
)
_NAME_CHANGES: Final = frozenset(
    {"image_build", "image_commit", "image_import", "image_load", "image_remove", "image_tag", "volume_remove"}
)


def check_local_scope(caller: Caller, method: str, request: Any) -> None:
    """Implements `ServerPolicy.check_scope` for the daemon.

    Raises:
        PermissionDenied: only a manager could check the request.
    """
    reads_node = method == "Control/CallNodes" and request.call.WhichOneof("call") in READ_ONLY_CALLS
    if method not in _SCOPED_METHODS and not reads_node:
        raise PermissionDenied(f"cannot serve {method} on a worker", f"{caller} is limited to stacks", "use a manager")


def stack_of(item: Task | Network | Secret | Config) -> str:
    """Returns the name of an object's stack, or an empty string."""
    labels = item.service_labels if isinstance(item, Task) else item.spec.annotations.labels
    return labels.get(NAMESPACE_LABEL, "") if item.stack_id else ""


def is_visible(item: Node | Task | Network | Secret | Config) -> bool:
    """Returns whether the current caller may read an object."""
    if isinstance(item, Node):
        return True
    name = item.service_name if isinstance(item, Task) else item.spec.annotations.name
    return is_surely_owned(current_call().caller.stack_prefix, name, stack_of(item))


def denial(name: str, reason: str) -> PermissionDenied:
    """Returns the error for an object outside the current caller's stack prefix."""
    stacks = covered_stacks(current_call().caller.stack_prefix)
    return PermissionDenied(
        f"cannot access {name}",
        f"{reason}, and you are limited to stacks named {stacks}",
        "ask an admin",
        denial=Denial.SCOPE,
    )


def require_confined(controller: TaskController) -> None:
    """Checks that entering a container would not give the caller more access than their role and prefix allow.

    Raises:
        PermissionDenied: the container has privileges or wider API rights, or uses objects of other stacks.
    """
    name, container, uses = controller.task.service_name, controller.task.spec.container, controller.dependencies
    require_socket_access(current_call().caller, container, f"cannot access {name}")
    if not current_call().caller.stack_prefix:
        return
    for privilege in escalations(controller.task.spec):
        raise denial(name, f"it requests {privilege}")
    objects: list[Network | Secret | Config] = [*uses.networks.values(), *uses.secrets.values(), *uses.configs.values()]
    volumes = [mount for mount in container.mounts if mount.type == MOUNT_TYPE_VOLUME and mount.source]
    if not all(map(is_visible, objects)) or not all(
        _owns_volume(mount.source, mount.volume.labels) for mount in volumes
    ):
        raise denial(name, "it uses networks, secrets, configs or volumes of other stacks")


def require_unprotected(task: Task, tasks: Iterable[Task], policy: Policy) -> None:
    """Keeps a deployer out of a task with privileges beyond the policy, and of tasks that share its data.

    Args:
        task: the task to enter.
        tasks: all tasks on this node.
        policy: this node's policy.

    Raises:
        PermissionDenied: the caller is not an administrator, and the task is one of those.
    """
    if is_admin(current_call().caller):
        return
    what, data = f"cannot access {task.service_name}", SharedData()
    for other in tasks:
        stack = other.service_labels.get(NAMESPACE_LABEL, "")
        refused = policy.with_grants(stack).refused(required_by_task(other))
        if refused and other.id == task.id:
            why = f"it has {', '.join(refused)}, which this node does not allow deployers"
            raise PermissionDenied(what, why, how_to_grant(refused, stack), denial=Denial.PRIVILEGES)
        if refused and other.spec.grants:
            data.add(other.service_name, other.spec.container)
    if shared := data.first_shared(task.spec.container):
        why = f"it shares {shared[0]} with {shared[1]}, which has privileges that only an admin may use"
        raise PermissionDenied(what, why, "ask an admin", denial=Denial.PRIVILEGES)


def require_admin_for_names(kind: str) -> None:
    """Refuses a deployer's call that replaces or removes an image or a volume. Only managers know who needs those.

    Raises:
        PermissionDenied: the call is of that kind, and the caller is not an administrator.
    """
    if kind in _NAME_CHANGES and not is_admin(current_call().caller):
        what = f"cannot run {kind.replace('_', ' ')} on a worker"
        raise PermissionDenied(what, "only a manager can check that no admin's service depends on it", "use a manager")


def hide_other_stacks(result: NodeCallResult, tasks: Iterable[Task]) -> None:
    """Filters a result, removing the volumes and tasks that the current caller may not read."""
    if not (prefix := current_call().caller.stack_prefix):
        return
    visible = {task.id: task.service_id for task in tasks if is_visible(task)}
    for volume in list(result.volume_list.volumes):
        is_own = "_" not in prefix and is_anonymous_within(prefix, volume.name, volume.labels)  # see `is_surely_owned`
        if not is_own and not _owns_volume(volume.name, volume.labels):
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


def _owns_volume(name: str, labels: Mapping[str, str]) -> bool:
    # Check the label too, because another stack could have defined a volume with this name.
    prefix, stack = current_call().caller.stack_prefix, labels.get(NAMESPACE_LABEL, "")
    return bool(stack) and not name.startswith(RESERVED_PREFIXES) and is_surely_owned(prefix, name, stack)
