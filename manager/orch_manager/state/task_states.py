"""Task and node state predicates, shared so that all control loops interpret states in the same way."""

from collections.abc import Iterable, Sequence
from typing import Final

from orch_model.services.modes import Slot, is_job, is_scheduled
from orch_model.services.readiness import has_own_ports, port_wait
from orch_model.services.standalone_runs import node_pin
from orch_model.services.task_counts import should_run as should_run  # noqa: PLC0414 - the control loops use it with the others
from orch_proto.objects_pb2 import (
    NODE_STATE_DOWN,
    NODE_STATE_READY,
    Node,
    NodeStopReason,
    Service,
    Task,
)
from orch_proto.specs_pb2 import (
    NODE_AVAILABILITY_DRAIN,
    NODE_AVAILABILITY_PAUSE,
    NodeRole,
    TaskSpec,
)
from orch_proto.types_pb2 import RESTART_CONDITION_NONE, TaskState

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
    """Returns a task state's name as it is used in messages, labels and filters, such as "running"."""
    return _NAMES.get(state, str(state))


def is_serving(task: Task) -> bool:
    """Returns whether a task's observed and desired states are both RUNNING.

    Proxies that poll the Docker API route to these tasks.
    """
    return task.status.state == RUNNING == task.desired_state


def has_live_process(task: Task) -> bool:
    """Returns whether a task's process has started, has not exited, and has not been told to stop."""
    return should_run(task) and STARTING <= task.status.state <= RUNNING


def is_terminal(task: Task) -> bool:
    """Returns whether the task's observed state is terminal."""
    return task.status.state > RUNNING


def is_delayed(task: Task, now_ms: int) -> bool:
    """Returns whether a task is still waiting for its restart delay, even if its node has rejected it meanwhile."""
    return task.desired_state < RUNNING and task.not_before_unix_ms > now_ms


def networks_of(task: Task) -> set[str]:
    """Returns the IDs of the networks that a task is attached to, or an empty set if it has finished.

    After a service update, they may differ from the service's networks.
    """
    return set() if is_terminal(task) else {attachment.network_id for attachment in task.networks}


def is_stopped(task: Task) -> bool:
    """Returns whether the task has finished or was never assigned to a node."""
    return is_terminal(task) or task.status.state < ASSIGNED


def is_on_failed_pool(task: Task, node: Node | None) -> bool:
    """Returns whether a task mounts a volume in its node's btrfs pool, and that pool has failed.

    Such a task may be unable to stop, because not even SIGKILL ends a process that waits for a hanging disk.
    """
    return node is not None and bool(node.description.pool_failure) and bool(task.status.subvolumes)


def has_failed(task: Task) -> bool:
    """Returns whether the task failed or was rejected."""
    return task.status.state in (FAILED, REJECTED)


def is_completed_job(task: Task) -> bool:
    """Returns whether the task belongs to a job and has completed."""
    return task.status.state == COMPLETE and task.HasField("job_iteration")


def set_message(task: Task, message: str) -> None:
    """Sets a task's status message. Task lists show the message only until the task is assigned to a node."""
    task.status.message = message
    task.status.notice = message if task.status.state <= PENDING else ""


def set_status(task: Task, state: State.ValueType, message: str, *, now_ms: int) -> None:
    """Sets a task's observed state and message on the leader, and clears its error and scheduling problems.

    The task must be an editable copy.
    """
    task.status.state = state
    task.status.timestamp_unix_ms = now_ms
    set_message(task, message)
    task.status.error = ""
    task.status.ClearField("unschedulable")
    task.ClearField("refusals")
    task.status.blocked_by_old_task = False


def node_is_up(node: Node | None) -> bool:
    """Returns whether the node exists and is not marked down."""
    return node is not None and node.status.state != NODE_STATE_DOWN


def stop_phrase(reason: NodeStopReason.ValueType, *, is_down: bool) -> str:
    """Returns a phrase such as "is shutting down" that says why a node stops its tasks, to follow its name."""
    if reason == NodeStopReason.NODE_STOP_REASON_LEAVE:
        return "left the cluster" if is_down else "is leaving the cluster"
    return "was shut down" if is_down else "is shutting down"


def unschedulable_reason(node: Node, *, ignore_availability: bool = False) -> str:
    """Returns why a node accepts no new tasks, such as "drained", or an empty string if it accepts them.

    The text completes "the node is ...". With `ignore_availability`, a paused or drained node counts as available.
    """
    reason = unavailable_reason(node, ignore_availability=ignore_availability)
    if not reason and node.description.problems:
        return f"unhealthy ({', '.join(node.description.problems)})"
    return reason


def unavailable_reason(node: Node, *, ignore_availability: bool = False) -> str:
    """Returns why a node is unavailable for new tasks: "not ready", "paused", "drained", "shutting down", or "".

    Unlike `unschedulable_reason`, this ignores the health problems that the node reports.
    """
    if node.status.state != NODE_STATE_READY:
        return "not ready"
    if node.spec.availability == NODE_AVAILABILITY_PAUSE and not ignore_availability:
        return "paused"
    if node.spec.availability == NODE_AVAILABILITY_DRAIN and not ignore_availability:
        return "drained"
    if node.description.stop_reason:
        return "shutting down"
    return ""


def awaits_limits(task: Task) -> bool:
    """Returns whether a task's node has yet to report the result of an in-place change of its resource limits."""
    return bool(task.limits_version) and task.status.limits.version != task.limits_version


def limits_error(task: Task) -> str:
    """Returns why the node could not apply the task's new limits, or an empty string."""
    return task.status.limits.error if task.limits_version and not awaits_limits(task) else ""


def newest(tasks: Iterable[Task]) -> Task | None:
    """Returns the most recently created task, or None if there are no tasks.

    A task that is not stored yet has no creation time, and counts as the newest.
    """
    return max(
        tasks,
        key=lambda task: (task.meta.created_at_unix_ms or 1 << 62, task.meta.version_index, task.id),
        default=None,
    )


def last_placed(tasks: Iterable[Task]) -> Task | None:
    """Returns the newest task that was assigned to a node."""
    return newest(task for task in tasks if task.node_id and task.status.state >= ASSIGNED)


def pin_to_files(task: Task, earlier: Iterable[Task]) -> None:
    """Pins a standalone container's new task to the node of its last run, which has the container's files.

    Nothing changes if none of the `earlier` tasks was assigned to a node.
    """
    constraints = task.spec.placement.constraints
    placed = last_placed(earlier)
    if placed is not None and node_pin(placed.node_id) not in constraints:
        constraints.append(node_pin(placed.node_id))


def task_spec(service: Service) -> TaskSpec:
    """Returns the task spec for a service's new tasks, which is normally the service's task template.

    A scheduled job without `max_attempts` gets a copy with restarts turned off, because endless retries would hide its
    failure.
    """
    if not is_scheduled(service) or service.spec.task.restart.max_attempts:
        return service.spec.task
    spec = TaskSpec()
    spec.CopyFrom(service.spec.task)
    spec.restart.condition = RESTART_CONDITION_NONE
    return spec


def new_task(service: Service, slot: Slot, *, task_id: str, now_ms: int) -> Task:
    """Returns a NEW task for a slot, with the service's current spec and desired state RUNNING."""
    task = Task(
        id=task_id,
        spec=task_spec(service),
        spec_version=service.spec_version,
        service_id=service.id,
        slot=slot if isinstance(slot, int) else 0,
        node_id=slot if isinstance(slot, str) else "",
        service_name=service.spec.annotations.name,
        service_labels=service.spec.annotations.labels,
        desired_state=RUNNING,
        stack_id=service.stack_id,
        team=service.team,
        keeps_anonymous_volumes=service.keeps_anonymous_volumes,
        job_iteration=service.spec_version if is_job(service) else None,
    )
    set_status(task, NEW, "created", now_ms=now_ms)
    task.status.notice = ""
    return task


def set_port_wait(task: Task, service: Service, slot_tasks: Sequence[Task], *, is_restart: bool) -> None:
    """Tells a new task on which ports it must listen before it is ready, given the earlier tasks of its slot."""
    if has_own_ports(task) and (wait := port_wait(service, slot_tasks, is_restart=is_restart)) is not None:
        task.port_wait.CopyFrom(wait)


def should_be_manager(node: Node | None) -> bool:
    """Returns whether a node exists and its desired role is manager."""
    if node is None:
        return False
    return (node.spec.desired_role or node.role) == NodeRole.NODE_ROLE_MANAGER
