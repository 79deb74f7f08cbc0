"""Starts the task of a job with limited attempts in two steps, so that the leader knows whether it may have run.

The task is provisional until its node has prepared it. If the node is lost before that, the task was not an attempt.
The confirmation is committed before the node is notified, so every later leader knows of it too.
"""

from __future__ import annotations

from typing import Final

from orch_manager.state import task_states
from orch_proto.objects_pb2 import Task
from orch_proto.types_pb2 import RESTART_CONDITION_NONE

_NEVER_MS: Final = 2**46
#: The observed and the desired state of a task between its confirmation and the report of its start.
_CONFIRMED: Final = (task_states.READY, task_states.RUNNING)


def has_limited_attempts(task: Task) -> bool:
    """Returns whether a task belongs to a job that is not retried forever."""
    if not task.HasField("job_iteration"):
        return False
    return task.spec.restart.condition == RESTART_CONDITION_NONE or task.spec.restart.max_attempts > 0


def confirm_if_due(task: Task) -> None:
    """Lets an editable task start if it is meant to run, and its node has prepared it."""
    is_prepared = task_states.READY <= task.status.state <= task_states.RUNNING
    if is_prepared and task.desired_state == task_states.RUNNING:
        task.is_provisional = False


def adjust_assignment(task: Task) -> None:
    """Edits the copy of a task that its node gets."""
    if task.is_provisional:
        task.is_provisional = False
        task.not_before_unix_ms = _NEVER_MS  # a node without a leader starts a waiting task once its delay is over
        if task_states.should_run(task):
            task.desired_state = task_states.READY
    elif has_limited_attempts(task) and (task.status.state, task.desired_state) == _CONFIRMED:
        # The node may have started it and lost power before it could say so. Now it reports the task as lost.
        task.status.state = task_states.STARTING
