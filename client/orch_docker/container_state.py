"""The state of a task's container in Docker's terms."""

from orch_proto import types_pb2 as types
from orch_proto.objects_pb2 import Task


def has_ended(task: Task) -> bool:
    """Returns whether a task has reached a final state."""
    return task.status.state > types.TASK_STATE_RUNNING


def container_state(task: Task) -> str:
    """Returns ``created``, ``running``, ``paused`` or ``exited``."""
    if has_ended(task):
        return "exited"
    if not task.status.container.container_id:
        return "created"
    return "paused" if task.status.paused else "running"


def is_running(task: Task) -> bool:
    """Returns whether the container has processes, which may be paused."""
    return container_state(task) in {"running", "paused"}


def exit_code(task: Task) -> int:
    """Returns the exit status. As in Docker, it is 0 before the exit and 255 if it was lost."""
    status = task.status.container
    return status.exit_code if status.HasField("exit_code") or not has_ended(task) else 255
