"""Resolves a logs request to the tasks whose output should be read."""

from __future__ import annotations

from orch_manager.authorization.lookup import find_target, resolve
from orch_manager.state import task_states
from orch_manager.store.tables import StoreReader
from orch_model.services.modes import is_standalone
from orch_proto.control_pb2 import LogsRequest
from orch_proto.objects_pb2 import Service, Stack, Task
from orch_rpc.errors import InvalidArgument


class LogTargets:
    """The targets of a logs request. They are tracked by ID, so a new service with the same name is not included.

    Args:
        reader: the cluster state.
        request: names a stack, services or tasks.

    Raises:
        InvalidArgument: a target is missing or ambiguous.
        NotFound: a target does not exist.
    """

    def __init__(self, reader: StoreReader, request: LogsRequest) -> None:
        if not request.stack and not request.targets:
            raise InvalidArgument("cannot show logs", "no service, task or stack was specified", "run orch logs NAME")
        self._reader = reader
        self._follow = request.options.follow
        self._stack_id = resolve(reader, Stack, request.stack).id if request.stack else ""
        self._service_ids: set[str] = set()
        self._task_ids: set[str] = set()
        for target in request.targets:
            service_id, tasks = find_target(reader, target)
            if tasks and is_standalone(tasks[0]):
                # The runs of a container share one log, so one of them is read.
                runs = reader.find(Task, service_id=tasks[0].service_id)
                run = task_states.last_placed(tasks) or task_states.last_placed(runs) or tasks[0]
                self._task_ids.add(run.id)
            elif service_id:
                self._service_ids.add(service_id)
            else:
                self._task_ids.update(task.id for task in tasks)
        self._taken: set[str] = set()

    def take(self) -> list[Task]:
        """Returns the tasks that have become readable since the last call."""
        new = [task for task in self._untaken() if self._is_readable(task)]
        self._taken.update(task.id for task in new)
        return new

    @property
    def may_grow(self) -> bool:
        """Whether a later `take` may return more tasks."""
        if not self._follow:
            return False
        if self._stack_id and self._reader.get(Stack, self._stack_id) is not None:
            return True
        if any(self._reader.get(Service, service_id) is not None for service_id in self._service_ids):
            return True
        return any(self._is_readable(task) or task_states.should_run(task) for task in self._untaken())

    def _is_readable(self, task: Task) -> bool:
        # An agent that has not received the task yet would report that there is nothing to follow.
        if task.status.state == task_states.ASSIGNED:
            return not self._follow
        return task.status.state > task_states.ASSIGNED

    def _untaken(self) -> list[Task]:
        found = self._reader.find(Task, stack_id=self._stack_id) if self._stack_id else []
        for service_id in self._service_ids:
            found += self._reader.find(Task, service_id=service_id)
        for task_id in self._task_ids:
            if task := self._reader.get(Task, task_id):
                found.append(task)
        unique = {task.id: task for task in found}
        return [task for task in unique.values() if task.id not in self._taken]
