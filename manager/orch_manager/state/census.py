"""Counts the tasks of each service. A read counts again only the services that have changed since the last one."""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Mapping, Sequence
from typing import NamedTuple

from orch_manager.state import task_states
from orch_manager.store.store import Store
from orch_model.services.modes import is_standalone
from orch_model.services.standalone_runs import should_run
from orch_model.services.task_counts import count_tasks, down_nodes
from orch_model.services.vacancies import not_restarted
from orch_proto.control_pb2 import TaskCounts
from orch_proto.objects_pb2 import Node, Service, Task


class ServiceCensus(NamedTuple):
    """The tasks of one service, which may be gone."""

    counts: TaskCounts
    #: By the name of their observed state.
    by_state: Counter[str]
    #: When the oldest task that waits for a node was created.
    pending_since_unix_ms: int | None
    #: Replicas that are not meant to run: a stopped container, or those that have completed and are not restarted.
    at_rest: int


class Census:
    """The counts of one store. Use it in `Store.read_in_thread`, because the first read visits every task."""

    def __init__(self, store: Store) -> None:
        self._store = store
        #: The index, the nodes that were down and the result of the latest read. Threads replace it as a whole.
        self._latest: tuple[int, set[str], dict[str, ServiceCensus]] = (-1, set(), {})

    def by_service(self) -> Mapping[str, ServiceCensus]:
        """Returns the census of each service that has tasks, by its ID."""
        store = self._store
        index, was_down, known = self._latest
        changes = store.changes_since(min(index, store.index))  # another thread may have seen a later state
        nodes_changed = changes is None or any(change.kind is Node for change in changes)
        down = set(down_nodes(store.all(Node))) if nodes_changed else was_down
        if changes is None:
            changed = {task.service_id for task in store.all(Task)}
            known = {}
        else:
            changed = {change.service_id for change in changes}
            changed.update(task.service_id for key in down ^ was_down for task in store.find(Task, node_id=key))
        known = dict(known)  # other threads may still read the earlier result
        for service_id in changed:
            known.pop(service_id, None)
            if tasks := store.find(Task, service_id=service_id):
                known[service_id] = _count(store.get(Service, service_id) or Service(), tasks, down)
        self._latest = store.index, down, known
        return known

    def by_state(self) -> Counter[str]:
        """Returns the number of tasks by the name of their observed state."""
        total: Counter[str] = Counter()
        for each in self.by_service().values():
            total.update(each.by_state)
        return total


def _count(service: Service, tasks: Sequence[Task], down: Container[str]) -> ServiceCensus:
    pending = (task for task in tasks if task.status.state <= task_states.PENDING and task_states.should_run(task))
    return ServiceCensus(
        count_tasks(service, tasks, down),
        Counter(task_states.state_name(task.status.state) for task in tasks),
        min((task.meta.created_at_unix_ms for task in pending), default=None),
        _at_rest(service, tasks),
    )


def _at_rest(service: Service, tasks: Sequence[Task]) -> int:
    if is_standalone(service):
        return int(not should_run(tasks))
    completed, _ = not_restarted(
        service,
        [task for task in tasks if task_states.should_run(task)],
        [task for task in tasks if task.desired_state == task_states.SHUTDOWN],
    )
    return len(completed)
