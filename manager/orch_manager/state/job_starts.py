"""Starts the task of a job with limited attempts in two steps, so that the leader knows whether it may have run.

The task is *provisional* until its node has prepared it, and the leader then confirms that it may start. If the node is
lost before the confirmation, the task does not count as an attempt. The confirmation is committed before the node is
notified, so every later leader knows of it too.
"""

from typing import Final

from orch_manager.state import task_states
from orch_proto.objects_pb2 import Task
from orch_proto.types_pb2 import RESTART_CONDITION_NONE

_NEVER_MS: Final = 2**46
#: The (observed, desired) state of a task that the leader has confirmed, but whose node has not reported its start yet.
_CONFIRMED: Final = (task_states.READY, task_states.RUNNING)


def has_limited_attempts(task: Task) -> bool:
    """Returns whether a task belongs to a job that is not retried forever."""
    if not task.HasField("job_iteration"):
        return False
    return task.spec.restart.condition == RESTART_CONDITION_NONE or task.spec.restart.max_attempts > 0


def confirm_if_due(task: Task) -> None:
    """Confirms a provisional job task, so that it can start, if its node has prepared it and it is meant to run.

    The task must be an editable copy.
    """
    is_prepared = task_states.READY <= task.status.state <= task_states.RUNNING
    if is_prepared and task.desired_state == task_states.RUNNING:
        task.is_provisional = False


def adjust_assignment(task: Task) -> None:
    """Adjusts the copy of a job's task that is sent to its node, to enforce the two-step start.

    A provisional task may be prepared but not started. A confirmed task that is not known to have started is sent as
    STARTING, so that a node which has lost it does not run it twice.
    """
    if task.is_provisional:
        task.is_provisional = False
        # Without this, a node that has lost the leader would start the waiting task once its delay is over.
        task.not_before_unix_ms = _NEVER_MS
        if task_states.should_run(task):
            task.desired_state = task_states.READY
    elif has_limited_attempts(task) and (task.status.state, task.desired_state) == _CONFIRMED:
        # The node may have started the task and lost power before reporting that. With this state, it reports the task
        # as lost.
        task.status.state = task_states.STARTING
