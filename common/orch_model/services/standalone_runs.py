"""What a standalone container keeps from one run to the next. Each run is one task."""

from __future__ import annotations

from collections.abc import Iterable

from orch_model.services.modes import is_standalone
from orch_proto.objects_pb2 import Task
from orch_proto.types_pb2 import TASK_STATE_READY, TASK_STATE_RUNNING, ContainerStatus


def created_at_ms(task: Task) -> int:
    """Returns when a task's container was created."""
    return task.runs.created_at_unix_ms or task.meta.created_at_unix_ms


def last_run(task: Task) -> ContainerStatus:
    """Returns the latest start and the latest exit of a task's container, which may be those of earlier tasks."""
    status = ContainerStatus()
    status.CopyFrom(task.runs.previous)
    if task.status.container.started_at_unix_ms:
        status.ClearField("exit_code")
        status.ClearField("oom_killed")
    status.MergeFrom(task.status.container)
    return status


def carry_over(old: Task, new: Task, *, is_restart: bool) -> None:
    """Records the earlier runs of a container in its next task. Only the restart policy's restarts are counted."""
    if is_standalone(old):
        new.runs.created_at_unix_ms = created_at_ms(old)
        new.runs.previous.CopyFrom(last_run(old))
        new.runs.restarts = old.runs.restarts + 1 if is_restart else 0


def awaits_start(task: Task) -> bool:
    """Returns whether a task is a container that waits for its user to start it. It has no ports yet."""
    return is_standalone(task) and task.desired_state < TASK_STATE_RUNNING and not task.runs.restarts


def should_run(tasks: Iterable[Task]) -> bool:
    """Returns whether the container with these tasks is meant to run, as opposed to being stopped or only created."""
    # One that was created but not started waits in READY, as does one that is about to be restarted.
    return any(
        task.desired_state == TASK_STATE_RUNNING or (task.desired_state == TASK_STATE_READY and task.restart_count)
        for task in tasks
    )


def node_pin(node_id: str) -> str:
    """Returns the constraint that binds a container to a node."""
    return f"node.id=={node_id}"


def pinned_node_ids(task: Task) -> list[str]:
    """Returns the nodes that a container's constraints bind it to. The task of a service has none."""
    constraints = task.spec.placement.constraints if is_standalone(task) else ()
    return [each.removeprefix(node_pin("")).strip() for each in constraints if each.startswith(node_pin(""))]


def is_pinned(task: Task) -> bool:
    """Returns whether a task is a container for one particular node."""
    return is_standalone(task) and bool(task.node_id or pinned_node_ids(task))
