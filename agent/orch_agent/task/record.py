"""Saves each task's assignment, dependencies and latest status, so that they survive an agent restart.

Records are stored in the run directory, a tmpfs, so they disappear on reboot along with the containers. If the leader
knows that a task has started but its record is gone, the task is reported as lost and never started again.
"""

import contextlib
import errno
import os
from dataclasses import dataclass, field
from pathlib import Path

from google.protobuf.message import DecodeError

from orch_agent.task import dependencies as task_dependencies
from orch_agent.task.dependencies import TaskDependencies
from orch_agent.task.setup import files
from orch_proto import objects_pb2 as objects
from orch_proto import types_pb2 as types
from orch_proto.dispatcher_pb2 import AssignedPolicy
from orch_support import loggers
from orch_support.loggers import report_damage

log = loggers.get("worker")
_TASK_FILE = "task.pb"
_STATUS_FILE = "status.pb"
_DEPENDENCIES_FILE = "dependencies.pb"
_ACKNOWLEDGED_FILE = "told"


@dataclass(frozen=True, slots=True)
class TaskRecord:
    """A task's state as the agent saved it on this node. `status` is None if no status has been written yet."""

    task: objects.Task
    status: types.TaskStatus | None
    dependencies: TaskDependencies = field(default_factory=TaskDependencies)
    #: Whether a leader has acknowledged the final status.
    acknowledged: bool = False


class TaskRecords:
    """Stores task records, one directory per task. The directory also holds the task's other files."""

    def __init__(self, root: Path) -> None:
        self._root = root
        root.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._policy_file = root.with_name(f"{root.name}-policy.pb")
        #: The leader's most recent rules for teams. They are saved, so that they still apply if the agent restarts
        #: while no leader is reachable.
        self.policy = AssignedPolicy()
        try:
            self.policy = AssignedPolicy.FromString(self._policy_file.read_bytes())
        except FileNotFoundError:
            pass
        except OSError, DecodeError:
            report_damage(self._policy_file, "teams have no privileges until a leader sends their permissions")

    def set_policy(self, policy: AssignedPolicy) -> None:
        """Replaces `policy` with the leader's new rules for teams, and saves them. A failure to save is only logged."""
        data = policy.SerializeToString()
        self.policy = AssignedPolicy.FromString(data)  # Copy the rules, so that the assignment set can be freed.
        try:
            _replace(self._policy_file, data)
        except OSError as error:
            log.warning("policy.not_written", why=str(error))

    def directory(self, task_id: str) -> Path:
        """Returns the directory for a task's record and files."""
        return self._root / task_id

    def write_task(self, task: objects.Task, dependencies: TaskDependencies) -> None:
        """Saves a task and its dependencies."""
        directory = self.directory(task.id)
        directory.mkdir(mode=0o700, exist_ok=True)
        _replace(directory / _DEPENDENCIES_FILE, task_dependencies.to_bytes(dependencies))
        # Written last, because this file marks the record as complete.
        _replace(directory / _TASK_FILE, task.SerializeToString())

    def write_status(self, task_id: str, status: types.TaskStatus) -> None:
        """Saves the status of a task that has a record."""
        _replace(self.directory(task_id) / _STATUS_FILE, status.SerializeToString())

    def try_write_status(self, task_id: str, status: types.TaskStatus) -> bool:
        """Saves a task's status, and returns False instead of raising if the write fails.

        Does nothing, and returns True, if the task's record is gone.
        """
        if not self.directory(task_id).exists():
            return True
        try:
            self.write_status(task_id, status)
        except OSError as error:
            log.warning("record.not_written", task=task_id, why=str(error))
            return False
        return True

    def mark_acknowledged(self, task_id: str) -> None:
        """Records that a leader has acknowledged the task's final status. Does nothing if there is no record."""
        with contextlib.suppress(FileNotFoundError):
            (self.directory(task_id) / _ACKNOWLEDGED_FILE).touch()

    def commit_pause(self, task_id: str) -> Path:
        """Returns the path of a marker file that exists while a task is paused only to commit it to an image."""
        return self.directory(task_id) / "paused-for-commit"

    def drop_dependencies(self, task_id: str) -> None:
        """Removes every copy of a task's secrets and configs; the rest of its record stays."""
        (self.directory(task_id) / _DEPENDENCIES_FILE).unlink(missing_ok=True)
        files.remove_secret_files(self.directory(task_id))

    def forget(self, task_id: str) -> None:
        """Deletes a task's record and files."""
        files.remove_task_files(self.directory(task_id))

    def load(self) -> list[TaskRecord]:
        """Returns all saved tasks. Unreadable records are logged and deleted."""
        records = []
        for directory in sorted(self._root.iterdir()):
            try:
                task = objects.Task.FromString((directory / _TASK_FILE).read_bytes())
                dependencies = _read_dependencies(directory / _DEPENDENCIES_FILE)
            except (OSError, DecodeError) as error:
                log.warning("record.unreadable", task=directory.name, why=str(error))
                files.remove_task_files(directory)
                continue
            # An empty or truncated protobuf message may still parse.
            if task.id != directory.name or not task.desired_state:
                log.warning("record.unreadable", task=directory.name, why=f"{_TASK_FILE} is incomplete")
                files.remove_task_files(directory)
                continue
            records.append(
                TaskRecord(
                    task,
                    _read_status(directory / _STATUS_FILE),
                    dependencies,
                    (directory / _ACKNOWLEDGED_FILE).exists(),
                )
            )
        return records


def _read_dependencies(path: Path) -> TaskDependencies:
    if not path.exists():
        return TaskDependencies()  # The dependencies of a finished task have been deleted.
    return task_dependencies.from_bytes(path.read_bytes())


def _read_status(path: Path) -> types.TaskStatus | None:
    """Reads a task's saved status, or returns None if there is none.

    If the file is damaged, the status is RUNNING, so that the task counts as started and never runs twice.
    """
    if not path.exists():
        return None
    with contextlib.suppress(OSError, DecodeError):
        status = types.TaskStatus.FromString(path.read_bytes())
        if status.state:
            return status
    report_damage(path, "the task counts as started; its container decides its state")
    return types.TaskStatus(state=types.TASK_STATE_RUNNING)


def _replace(path: Path, data: bytes) -> None:
    # Raw system calls for speed: four of these writes happen before a task can start.
    temporary = f"{path}.new"
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
    try:
        if os.write(descriptor, data) < len(data):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(path))
    finally:
        os.close(descriptor)
    os.rename(temporary, path)  # noqa: PTH104 -- as above
