"""Resolves the names in a logs request to current tasks, and to selectors for the logs of earlier tasks.

The store no longer has those earlier tasks, so the nodes match the selectors against the logs that they keep.
"""

from contextlib import suppress

from orch_manager.authorization.lookup import find_target, names_slot, resolve
from orch_manager.authorization.ownership import is_visible
from orch_manager.state import task_states
from orch_manager.state.owners import all_teams
from orch_manager.state.queries import name_of
from orch_manager.store.tables import StoreReader
from orch_model.access.teams import team_identity
from orch_model.ids import SHORTEST_PREFIX
from orch_model.name_resolution import may_be_id
from orch_model.service_names import TaskName, parse_task_name, splits
from orch_model.services.modes import is_standalone, slot_of
from orch_proto.control_pb2 import LogsRequest
from orch_proto.node_pb2 import LogSelector
from orch_proto.objects_pb2 import Node, Service, Stack, Task
from orch_rpc.authorization import current_call
from orch_rpc.errors import InvalidArgument, NotFound


class LogTargets:
    """The tasks and log selectors that a logs request refers to, limited to what the caller may read.

    A service's name also selects the logs of earlier services with that name, but following does not pick up a later
    service with that name. A name that matches no service or task is tried as the name of a stack.

    Args:
        reader: the cluster state.
        request: names a stack, services or tasks.

    Raises:
        InvalidArgument: the request has no target, or a target is ambiguous.
    """

    def __init__(self, reader: StoreReader, request: LogsRequest) -> None:
        if not request.stack and not request.targets:
            raise InvalidArgument("cannot show logs", "no service, task or stack was specified", "run orch logs NAME")
        self._reader = reader
        self._follow = request.options.follow
        #: The identity of the caller's team, or "" if there is none. It restricts every selector to that team's logs,
        #: except those with the ID of a service that the caller may read.
        self._owner = team_identity(all_teams(reader), current_call().caller.team)
        self._stack_ids: set[str] = set()
        self._service_ids: set[str] = set()
        self._task_ids: set[str] = set()
        #: The IDs of the tasks that `take` has returned.
        self.taken: set[str] = set()
        self.selectors: list[LogSelector] = []
        #: For each target that is not in the store, so that only nodes can know it: the indexes of its entries in
        #: `selectors`, and the error to raise if no node matches any of them.
        self.unknown: list[tuple[range, NotFound]] = []
        #: The creation times of the stacks and services that the selectors refer to.
        self.created_unix_ms: list[int] = []
        if request.stack:
            self._add_stack(request.stack)
        for target in dict.fromkeys(request.targets):
            try:
                self._add_target(target)
            except NotFound as error:
                guesses = self._guesses(target)
                if any(is_visible(reader, stack) for stack in reader.find(Stack, name=target)):
                    self._add_stack(target)
                    self.selectors += guesses
                else:
                    self._add_unknown([*guesses, LogSelector(stack=target, owner=self._owner)], error)

    def _add_stack(self, reference: str) -> None:
        try:
            stack = resolve(self._reader, Stack, reference)
        except NotFound as error:
            self._add_unknown([LogSelector(stack=reference, owner=self._owner)], error)
            return
        self._stack_ids.add(stack.id)
        self.created_unix_ms.append(stack.meta.created_at_unix_ms)
        self.selectors.append(LogSelector(stack=name_of(stack), owner=self._owner))
        self.selectors += [LogSelector(service_id=each.id) for each in self._reader.find(Service, stack_id=stack.id)]

    def _add_target(self, target: str) -> None:
        service_id, tasks = find_target(self._reader, target)
        if tasks and is_standalone(tasks[0]):
            # All runs of a standalone container share one log, so only one of its tasks is read.
            runs = self._reader.find(Task, service_id=tasks[0].service_id)
            run = task_states.last_placed(tasks) or task_states.last_placed(runs) or tasks[0]
            self._task_ids.add(run.id)
        elif service_id:
            self._service_ids.add(service_id)
            self.selectors += self._of_service(service_id, target)
        else:
            self._task_ids.update(task.id for task in tasks)
            if tasks and names_slot(target, tasks[0]):
                self.selectors += self._of_service(tasks[0].service_id, target, str(slot_of(tasks[0])))

    def _of_service(self, service_id: str, reference: str, slot: str = "", id_prefix: str = "") -> list[LogSelector]:
        service = self._reader.get(Service, service_id)
        if service is None:
            return []
        self.created_unix_ms.append(service.meta.created_at_unix_ms)
        by_id = LogSelector(service_id=service_id, slot=slot, id_prefix=id_prefix)
        if may_be_id(reference) and service_id.startswith(reference):
            return [by_id]
        return [by_id, LogSelector(service_name=name_of(service), slot=slot, id_prefix=id_prefix, owner=self._owner)]

    def _guesses(self, target: str) -> list[LogSelector]:
        """Returns a log selector for each possible meaning of a target that is not in the store.

        The target may be an ID, ``SERVICE``, ``SERVICE.SLOT`` or the name of a task that no longer exists.
        """
        guesses = [LogSelector(service_name=target, owner=self._owner)]
        if may_be_id(target):
            guesses.append(LogSelector(id_prefix=target, owner=self._owner))
        # The IDs of nodes and tasks look alike, so `web.node-1.ID` may also be a global task of `web.node-1`.
        readings = dict.fromkeys((parse_task_name(target), self._global_task(target)))
        for name, slot, id_prefix in filter(None, readings):
            try:
                guesses += self._of_service(resolve(self._reader, Service, name).id, name, slot, id_prefix)
            except NotFound:
                guesses.append(LogSelector(service_name=name, slot=slot, id_prefix=id_prefix, owner=self._owner))
        return guesses

    def _global_task(self, target: str) -> TaskName | None:
        """Parses ``SERVICE.NODE`` or ``SERVICE.NODE.ID`` as the name of a global service's task.

        NODE is a host name or a short node ID. Returns None if no part of the target names a node.
        """
        for name, rest in splits(target):
            head, _, last = rest.rpartition(".")
            readings = [(rest, ""), (head, last)] if may_be_id(last) else [(rest, "")]
            for reference, id_prefix in readings:
                with suppress(NotFound, InvalidArgument):
                    node = resolve(self._reader, Node, reference)
                    # Ignore very short ID prefixes: the end of a service's name, as in `web.a`, may happen to match
                    # one.
                    if len(reference) >= SHORTEST_PREFIX or not node.id.startswith(reference):
                        return TaskName(name, node.id, id_prefix)
        return None

    def _add_unknown(self, selectors: list[LogSelector], error: NotFound) -> None:
        start = len(self.selectors)
        self.selectors += selectors
        self.unknown.append((range(start, len(self.selectors)), error))

    def take(self) -> list[Task]:
        """Returns the selected tasks whose logs have become readable since the last call."""
        new = [task for task in self._untaken() if self._is_readable(task)]
        self.taken.update(task.id for task in new)
        return new

    @property
    def may_grow(self) -> bool:
        """Whether a later `take` may return more tasks. This is only possible while logs are followed."""
        if not self._follow:
            return False
        if any(self._reader.get(Stack, stack_id) is not None for stack_id in self._stack_ids):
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
        found = [task for stack_id in self._stack_ids for task in self._reader.find(Task, stack_id=stack_id)]
        for service_id in self._service_ids:
            found += self._reader.find(Task, service_id=service_id)
        for task_id in self._task_ids:
            if task := self._reader.get(Task, task_id):
                found.append(task)
        unique = {task.id: task for task in found}
        return [task for task in unique.values() if task.id not in self.taken]
