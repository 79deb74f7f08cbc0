"""Derives Docker's container state, such as ``running`` or ``exited``, and the exit code from an orch task.

A standalone container may be restarted several times, so its state also takes its earlier runs into account.
"""

from typing import Final

from orch_model.services.modes import is_standalone
from orch_model.services.restart import decide_restart
from orch_model.services.standalone_runs import last_run
from orch_proto import types_pb2 as types
from orch_proto.objects_pb2 import Task

_EXIT_NOT_STARTED: Final = 128
_EXIT_LOST: Final = 255


def has_ended(task: Task) -> bool:
    """Returns whether a task has reached a final state."""
    return task.status.state > types.TASK_STATE_RUNNING


def is_restarting(task: Task) -> bool:
    """Returns whether a standalone container has exited, and its restart policy is about to start it again."""
    if not is_standalone(task) or task.desired_state > types.TASK_STATE_RUNNING:
        return False
    if not has_ended(task):
        return bool(task.runs.restarts) and not task.status.container.container_id
    policy = task.spec.restart
    has_no_attempts_left = 0 < policy.max_attempts <= task.runs.restarts
    if task.spec.standalone.stays_stopped or has_no_attempts_left:
        return False
    return task.desired_state == types.TASK_STATE_RUNNING and decide_restart(task, (), policy, 0).restart


def container_state(task: Task) -> str:
    """Returns a task's Docker container state: ``created``, ``running``, ``paused``, ``restarting`` or ``exited``."""
    if is_restarting(task):
        return "restarting"
    if task.status.container.container_id and not has_ended(task):
        return "paused" if task.status.paused else "running"
    has_run = last_run(task).started_at_unix_ms if is_standalone(task) else has_ended(task)
    return "exited" if has_run else "created"


def is_running(task: Task) -> bool:
    """Returns whether a task's container is running. A paused container counts as running."""
    return container_state(task) in {"running", "paused"}


def exit_code(task: Task) -> int:
    """Returns the exit code that Docker's API shows for a task's container.

    As in Docker, it is 0 while the container runs, and 255 if the container ended without a recorded exit code. It is
    128 for a standalone container that failed to start.
    """
    status = last_run(task)
    failed_to_start = task.status.error and not task.status.HasField("container")
    if failed_to_start and is_standalone(task):
        return _EXIT_NOT_STARTED
    if not status.HasField("exit_code") and container_state(task) == "exited":
        return _EXIT_LOST
    return status.exit_code
