"""Records on disk which tasks of jobs and one-shot services have completed.

Task records do not survive a reboot. Without this module, a job that completed while no manager was reachable would be
reported as lost after a reboot and run again.
"""

import contextlib
import os
from collections.abc import Container
from pathlib import Path

from orch_model.services.modes import is_standalone
from orch_proto.objects_pb2 import Task
from orch_proto.types_pb2 import RESTART_CONDITION_ON_FAILURE
from orch_support import loggers
from orch_support.state_files import sync_directory, write_file

log = loggers.get("task")


def is_one_shot(task: Task) -> bool:
    """Returns whether a task belongs to a service that is restarted unless it exits with code 0."""
    is_service = not is_standalone(task) and not task.HasField("job_iteration")
    return is_service and task.spec.restart.condition == RESTART_CONDITION_ON_FAILURE


def runs_to_completion(task: Task) -> bool:
    """Returns whether a task belongs to a job or a one-shot service, and so must not run again after it completes."""
    return task.HasField("job_iteration") or is_one_shot(task)


class FinishedJobs:
    """The IDs of the tasks that have completed on this node, stored in a directory that survives a reboot.

    Each ID is the name of an empty file, so a power loss cannot leave a partial entry.
    """

    def __init__(self, root: Path) -> None:
        self._root = root

    def __contains__(self, task_id: str) -> bool:
        """Returns whether the task is known to have completed."""
        return os.access(self._root / task_id, os.F_OK)

    def add(self, task_id: str) -> None:
        """Records that a task has completed, and blocks until the entry is on disk. A failure is only logged."""
        try:
            self._root.mkdir(mode=0o700, exist_ok=True)
            write_file(self._root / task_id, b"")
            sync_directory(self._root.parent)
        except OSError as error:
            log.warning("task.completion_not_saved", task=task_id, why=str(error))

    def discard(self, task_id: str) -> None:
        """Removes a task's entry. If that fails, `retain` cleans it up later."""
        with contextlib.suppress(OSError):
            (self._root / task_id).unlink()

    def retain(self, task_ids: Container[str]) -> None:
        """Removes the entries of all tasks that are not in `task_ids`.

        This cleans up after tasks that were deleted while the node was down.
        """
        for path in list(self._root.glob("*")):
            # Match temporary files by their task's ID too, so that a file that is still being written is not removed.
            if path.name.lstrip(".").partition(".")[0] not in task_ids:
                self.discard(path.name)
