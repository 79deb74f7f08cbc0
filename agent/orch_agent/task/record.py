"""What the agent remembers of a task across its own death: the task as assigned, what it needs, its last status.

Records live below the run directory (a tmpfs): they are gone after a reboot of the node, as are the containers they
speak of. A task whose record is gone although the leader knows that it had started is reported as lost, never started
a second time.
"""

from __future__ import annotations

import contextlib
import errno
import os
from dataclasses import dataclass, field
from pathlib import Path

from google.protobuf.message import DecodeError

from orch_agent.task import dependencies as task_needs
from orch_agent.task import files
from orch_agent.task.dependencies import Needs
from orch_model.support import logs
from orch_model.support.logs import report_damage
from orch_proto import objects_pb2 as objects
from orch_proto import types_pb2 as types
from orch_proto.dispatcher_pb2 import AssignedPolicy

log = logs.get("worker")
_TASK = "task.pb"
_STATUS = "status.pb"
_NEEDS = "needs.pb"
_TOLD = "told"


@dataclass(frozen=True, slots=True)
class TaskRecord:
    """A remembered task; the status is None when none was written yet."""

    task: objects.Task
    status: types.TaskStatus | None
    needs: Needs = field(default_factory=Needs)
    #: Whether a leader has taken note of its end.
    told: bool = False


class TaskRecords:
    """The records of a node's tasks, one folder each; the folder holds the task's other files too."""

    def __init__(self, root: Path) -> None:
        self._root = root
        root.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._policy_file = root.with_name(f"{root.name}-policy.pb")
        #: The policy rules that the leader sent last. They also apply after a restart without a leader.
        self.policy = AssignedPolicy()
        try:
            self.policy = AssignedPolicy.FromString(self._policy_file.read_bytes())
        except FileNotFoundError:
            pass
        except (OSError, DecodeError):
            report_damage(self._policy_file, "bind mounts are denied until a leader sends the policy")
            self.policy.cluster.deny.append("bind:/")

    def set_policy(self, policy: AssignedPolicy) -> None:
        """Applies and stores new policy rules."""
        data = policy.SerializeToString()
        self.policy = AssignedPolicy.FromString(data)  # a copy, which does not keep the assignment set alive
        try:
            _replace(self._policy_file, data)
        except OSError as error:
            log.warning("policy.not_written", why=str(error))

    def folder(self, task_id: str) -> Path:
        """Where a task's record and files are."""
        return self._root / task_id

    def write_task(self, task: objects.Task, needs: Needs) -> None:
        """Remembers a task as it is assigned, and what it needs."""
        folder = self.folder(task.id)
        folder.mkdir(mode=0o700, exist_ok=True)
        _replace(folder / _NEEDS, task_needs.to_bytes(needs))
        # Last: a folder without it is no record.
        _replace(folder / _TASK, task.SerializeToString())

    def write_status(self, task_id: str, status: types.TaskStatus) -> None:
        """Remembers the last status of a task whose record is there."""
        _replace(self.folder(task_id) / _STATUS, status.SerializeToString())

    def note_status(self, task_id: str, status: types.TaskStatus) -> bool:
        """As `write_status`, for a task that goes on whether there is room or not; False when there is none.

        A task whose record is gone has nothing to be remembered.
        """
        if not self.folder(task_id).exists():
            return True
        try:
            self.write_status(task_id, status)
        except OSError as error:
            log.warning("record.not_written", task=task_id, why=str(error))
            return False
        return True

    def mark_told(self, task_id: str) -> None:
        """Remembers that a leader has taken note of a task's end; nothing when there is no record of the task."""
        with contextlib.suppress(FileNotFoundError):
            (self.folder(task_id) / _TOLD).touch()

    def forget_needs(self, task_id: str) -> None:
        """Removes every copy of a task's secrets and configs; the rest of its record stays."""
        (self.folder(task_id) / _NEEDS).unlink(missing_ok=True)
        files.remove_secret_files(self.folder(task_id))

    def forget(self, task_id: str) -> None:
        """Removes everything remembered of a task."""
        files.remove_task_files(self.folder(task_id))

    def load(self) -> list[TaskRecord]:
        """All remembered tasks; what cannot be read is dropped and said so."""
        records = []
        for folder in sorted(self._root.iterdir()):
            try:
                task = objects.Task.FromString((folder / _TASK).read_bytes())
                needs_file = folder / _NEEDS
                needs = task_needs.from_bytes(needs_file.read_bytes()) if needs_file.exists() else Needs()
            except (OSError, DecodeError) as error:
                log.warning("record.unreadable", task=folder.name, why=str(error))
                files.remove_task_files(folder)
                continue
            if task.id != folder.name or not task.desired_state:  # an empty or truncated message may still parse
                log.warning("record.unreadable", task=folder.name, why=f"{_TASK} is incomplete")
                files.remove_task_files(folder)
                continue
            records.append(TaskRecord(task, _read_status(folder / _STATUS), needs, (folder / _TOLD).exists()))
        return records


def _read_status(path: Path) -> types.TaskStatus | None:
    """Returns the stored status; None if there is none. A damaged one must not let the task start a second time."""
    if not path.exists():
        return None
    with contextlib.suppress(OSError, DecodeError):
        status = types.TaskStatus.FromString(path.read_bytes())
        if status.state:
            return status
    report_damage(path, "the task counts as started; its container decides its state")
    return types.TaskStatus(state=types.TASK_STATE_RUNNING)


def _replace(path: Path, data: bytes) -> None:
    # Plain calls: four of these stand between the assignment of a task and its start.
    aside = f"{path}.new"
    descriptor = os.open(aside, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
    try:
        if os.write(descriptor, data) < len(data):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(path))
    finally:
        os.close(descriptor)
    os.rename(aside, path)  # noqa: PTH104 -- as above
