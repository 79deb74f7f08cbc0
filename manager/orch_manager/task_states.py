"""What the states of a task mean. Every loop asks here, so that none has an opinion of its own."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from orch_model.modes import Slot, is_job
from orch_proto.objects_pb2 import Cluster, Node, NodeState, NodeStopReason, Service, Task
from orch_proto.specs_pb2 import NodeAvailability, ServiceSpec, TaskSpec
from orch_proto.types_pb2 import TaskState

State = TaskState

NEW: Final = State.TASK_STATE_NEW
PENDING: Final = State.TASK_STATE_PENDING
ASSIGNED: Final = State.TASK_STATE_ASSIGNED
READY: Final = State.TASK_STATE_READY
STARTING: Final = State.TASK_STATE_STARTING
RUNNING: Final = State.TASK_STATE_RUNNING
COMPLETE: Final = State.TASK_STATE_COMPLETE
SHUTDOWN: Final = State.TASK_STATE_SHUTDOWN
FAILED: Final = State.TASK_STATE_FAILED
REJECTED: Final = State.TASK_STATE_REJECTED
REMOVE: Final = State.TASK_STATE_REMOVE
ORPHANED: Final = State.TASK_STATE_ORPHANED

_NAMES: Final = {value: name.removeprefix("TASK_STATE_").lower() for name, value in State.items()}


def state_name(state: State.ValueType) -> str:
    """How a state is called in messages, labels and filters: running."""
    return _NAMES.get(state, str(state))


def is_wanted(task: Task) -> bool:
    """True while the manager wants the task to run, now or soon."""
    return task.desired_state <= RUNNING


def has_ended(task: Task) -> bool:
    """True when the task's program is gone for good, as observed."""
    return task.status.state > RUNNING


def networks_of(task: Task) -> set[str]:
    """Ids of the networks that a task is in, or will be; after an update these need not be its service's any more."""
    return set() if has_ended(task) else {attachment.network_id for attachment in task.networks}


def holds_resources(task: Task) -> bool:
    """True while the task takes room on its node: from assignment until it has been seen to end."""
    return task.status.state >= ASSIGNED and not has_ended(task)


def is_stopped(task: Task) -> bool:
    """True when nothing of the task runs anywhere: it ended, or never reached a node."""
    return has_ended(task) or task.status.state < ASSIGNED


def failed(task: Task) -> bool:
    """True when the task ended badly by itself."""
    return task.status.state in (FAILED, REJECTED)


def completed_job(task: Task) -> bool:
    """Returns whether the task belongs to a job and has completed."""
    return task.status.state == COMPLETE and task.HasField("job_iteration")


def set_message(task: Task, message: str) -> None:
    """Sets the status message. Task lists show it until the task is assigned to a node."""
    task.status.message = message
    task.status.notice = message if task.status.state <= PENDING else ""


def set_status(task: Task, state: State.ValueType, message: str, *, now_ms: int, term: int, error: str = "") -> None:
    """Writes what the manager observed, into a task that is the caller's own copy."""
    task.status.state = state
    task.status.timestamp_unix_ms = now_ms
    set_message(task, message)
    task.status.error = error
    task.status.ClearField("unschedulable")
    task.status.term = term
    task.status.applied_by = "manager"


def node_is_up(node: Node | None) -> bool:
    """True when the node's agent speaks with us, as far as we know."""
    return node is not None and node.status.state != NodeState.NODE_STATE_DOWN


def stop_phrase(reason: NodeStopReason.ValueType, *, is_down: bool) -> str:
    """Returns why a node stops all its tasks, as the rest of a sentence that starts with its name."""
    if reason == NodeStopReason.NODE_STOP_REASON_LEAVE:
        return "left the cluster" if is_down else "is leaving the cluster"
    return "was shut down" if is_down else "is shutting down"


def node_takes_tasks(node: Node) -> str:
    """Why the node takes no new tasks; empty when it does."""
    if node.status.state != NodeState.NODE_STATE_READY:
        return "not ready"
    if node.spec.availability == NodeAvailability.NODE_AVAILABILITY_PAUSE:
        return "paused"
    if node.spec.availability == NodeAvailability.NODE_AVAILABILITY_DRAIN:
        return "drained"
    if node.description.stop_reason:
        return "shutting down"
    return ", ".join(node.description.problems)


def without_placement(spec: TaskSpec) -> bytes:
    """What decides whether a task must be replaced, comparable: all but what the manager alone acts on."""
    bare = TaskSpec()
    bare.CopyFrom(spec)
    bare.ClearField("placement")
    if "@" in spec.container.image_digest and spec.placement.platforms:
        bare.placement.platforms.extend(spec.placement.platforms)  # they select the image of an index
    bare.ClearField("disconnect_grace_ms")
    return bare.SerializeToString(deterministic=True)


def needs_new_tasks(old: ServiceSpec, new: ServiceSpec) -> bool:
    """True when tasks made from `old` cannot stand for `new`.

    The template (but for placement) and the published ports count; replicas, labels and update configuration do not
    (SwarmKit: manager/orchestrator/update/updater.go, isTaskDirty).
    """
    if without_placement(old.task) != without_placement(new.task):
        return True
    return [port.SerializeToString() for port in old.endpoint.ports] != [
        port.SerializeToString() for port in new.endpoint.ports
    ] or old.endpoint.mode != new.endpoint.mode


def only_limits_differ(old: ServiceSpec, new: ServiceSpec) -> bool:
    """True when running tasks made from `old` can stand for `new` once their nodes have set new limits."""
    bare = []
    for spec in (old, new):
        copied = ServiceSpec()
        copied.CopyFrom(spec)
        copied.task.resources.ClearField("limits")
        if not copied.task.resources.ByteSize():
            copied.task.ClearField("resources")
        bare.append(copied)
    return needs_new_tasks(old, new) and not needs_new_tasks(*bare)


def awaits_limits(task: Task) -> bool:
    """True while a task's node has not said what became of new limits."""
    return bool(task.limits_version) and task.status.limits.version != task.limits_version


def refused_limits(task: Task) -> str:
    """Why a task's node could not set the limits that the task is to have; empty when it could, or was not asked."""
    return task.status.limits.error if task.limits_version and not awaits_limits(task) else ""


def newest(tasks: Iterable[Task]) -> Task | None:
    """The task made last."""
    return max(
        tasks,
        key=lambda task: (task.meta.created_at_unix_ms or 1 << 62, task.meta.version_index, task.id),
        default=None,
    )


def new_task(service: Service, slot: Slot, *, task_id: str, now_ms: int, term: int) -> Task:
    """A task of a service's slot as it is now: NEW, wanted RUNNING."""
    task = Task(
        id=task_id,
        spec=service.spec.task,
        spec_version=service.spec_version,
        service_id=service.id,
        slot=slot if isinstance(slot, int) else 0,
        node_id=slot if isinstance(slot, str) else "",
        service_name=service.spec.annotations.name,
        service_labels=service.spec.annotations.labels,
        desired_state=RUNNING,
        stack_id=service.stack_id,
        job_iteration=service.spec_version if is_job(service) else None,
    )
    set_status(task, NEW, "created", now_ms=now_ms, term=term)
    task.status.notice = ""
    return task


def history_limit(cluster: Cluster | None, default: int) -> int:
    """How many old tasks are kept per slot; negative: all."""
    if cluster is not None and cluster.spec.orchestration.HasField("task_history_limit"):
        return cluster.spec.orchestration.task_history_limit
    return default
