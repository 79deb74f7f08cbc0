"""Tracks a standalone container across its runs, such as its creation time, last exit and restart count.

Each run, from a start to the exit, is a separate task.
"""

from collections.abc import Iterable

from orch_model.services.modes import is_standalone
from orch_model.services.restart import is_restart
from orch_proto.objects_pb2 import Task
from orch_proto.types_pb2 import TASK_STATE_READY, TASK_STATE_RUNNING, ContainerStatus


def created_at_ms(task: Task) -> int:
    """Returns when a task's standalone container was first created, which may be before this task."""
    return task.runs.created_at_unix_ms or task.meta.created_at_unix_ms


def last_run(task: Task) -> ContainerStatus:
    """Returns the status of a standalone container with its latest start and its latest exit.

    Either may come from an earlier run of the container, if the given task has not started or exited yet.
    """
    status = ContainerStatus()
    status.CopyFrom(task.runs.previous)
    if task.status.container.started_at_unix_ms:
        status.ClearField("exit_code")
        status.ClearField("oom_killed")
    status.MergeFrom(task.status.container)
    return status


def carry_over(old: Task, new: Task, *, is_restart: bool) -> None:
    """Copies a standalone container's history from its `old` task into its `new` task.

    The history is the creation time, the last run's status and the restart count. `is_restart` means that the restart
    policy created the new task, and increments the count. Any other start resets the count. Tasks of services are not
    changed.
    """
    if is_standalone(old):
        new.runs.created_at_unix_ms = created_at_ms(old)
        new.runs.previous.CopyFrom(last_run(old))
        new.runs.restarts = old.runs.restarts + 1 if is_restart else 0


def awaits_start(task: Task) -> bool:
    """Returns whether a task is a standalone container that has been created and waits for a user to start it.

    Such a container has no ports yet.
    """
    return is_standalone(task) and task.desired_state < TASK_STATE_RUNNING and not task.runs.restarts


def is_started(tasks: Iterable[Task]) -> bool:
    """Returns whether the standalone container with these tasks should be running, not stopped or only created."""
    # A container that was created but not started waits in READY. So does a container that is about to be restarted.
    return any(
        task.desired_state == TASK_STATE_RUNNING or (task.desired_state == TASK_STATE_READY and is_restart(task))
        for task in tasks
    )


def node_pin(node_id: str) -> str:
    """Returns the placement constraint that pins a standalone container to a node."""
    return f"node.id=={node_id}"


def pinned_node_ids(task: Task) -> list[str]:
    """Returns the IDs of the nodes that a standalone container's constraints pin it to.

    The list is empty for the task of a service.
    """
    constraints = task.spec.placement.constraints if is_standalone(task) else ()
    return [each.removeprefix(node_pin("")).strip() for each in constraints if each.startswith(node_pin(""))]


def is_pinned(task: Task) -> bool:
    """Returns whether a task is a standalone container that is assigned or pinned to a particular node."""
    return is_standalone(task) and bool(task.node_id or pinned_node_ids(task))
