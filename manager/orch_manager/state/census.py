"""Caches the task counts of each service. A read recounts only the services that changed since the last read."""

from collections import Counter
from collections.abc import Container, Mapping, Sequence
from typing import Final, NamedTuple

from orch_manager.state import task_states
from orch_manager.store.store import Store
from orch_model.services.modes import is_standalone
from orch_model.services.slot_health import SlotCriteria, count_slot_classes
from orch_model.services.standalone_runs import is_started
from orch_model.services.task_counts import count_tasks, down_nodes
from orch_proto.control_pb2 import TaskCounts
from orch_proto.objects_pb2 import Node, Service, Task


class ServiceCensus(NamedTuple):
    """The counts of one service's tasks. The service itself may already have been deleted."""

    counts: TaskCounts
    #: The number of tasks in each observed state, by the state's name.
    by_state: Counter[str]
    #: The number of slots in each `SlotClass`, by the class's name. A task of any revision is healthy while it runs.
    by_slot_class: Counter[str]
    #: When the oldest task that waits for a node was created, or None if no task waits.
    pending_since_unix_ms: int | None
    #: The number of replicas that are not meant to run: a stopped container, or replicas that have completed and are
    #: not restarted.
    at_rest: int
    #: The IDs of the nodes on which tasks are running, without the nodes that are down.
    node_ids: frozenset[str]


NO_TASKS: Final = ServiceCensus(TaskCounts(), Counter(), Counter(), None, 0, frozenset())


class Census:
    """A cache of every service's task counts, which is updated incrementally from the store's changes.

    Use it inside `Store.read_in_thread`, because the first read visits every task.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        #: The store index, the IDs of the down nodes and the result of the latest read. Threads replace the tuple as a
        #: whole.
        self._latest: tuple[int, set[str], dict[str, ServiceCensus]] = (-1, set(), {})

    def by_service(self) -> Mapping[str, ServiceCensus]:
        """Returns the up-to-date task counts of each service that has tasks, by service ID."""
        store = self._store
        index, was_down, known = self._latest
        changes = store.changes_since(min(index, store.index))  # Another thread may have cached a later state.
        nodes_changed = changes is None or any(change.kind is Node for change in changes)
        down = set(down_nodes(store.all(Node))) if nodes_changed else was_down
        if changes is None:
            changed = {task.service_id for task in store.all(Task)}
            known = {}
        else:
            changed = {change.service_id for change in changes}
            changed.update(task.service_id for key in down ^ was_down for task in store.find(Task, node_id=key))
        known = dict(known)  # Work on a copy, because other threads may still read the earlier result.
        for service_id in changed:
            known.pop(service_id, None)
            if tasks := store.find(Task, service_id=service_id):
                known[service_id] = _count(store.get(Service, service_id) or Service(), tasks, down)
        self._latest = store.index, down, known
        return known

    def by_state(self) -> Counter[str]:
        """Returns how many of the cluster's tasks are in each observed state, by the state's name."""
        total: Counter[str] = Counter()
        for each in self.by_service().values():
            total.update(each.by_state)
        return total


def _count(service: Service, tasks: Sequence[Task], down: Container[str]) -> ServiceCensus:
    pending = (task for task in tasks if task.status.state <= task_states.PENDING and task_states.should_run(task))
    running = (task for task in tasks if task.status.state == task_states.RUNNING)
    counts = count_tasks(service, tasks, down)
    return ServiceCensus(
        counts,
        Counter(task_states.state_name(task.status.state) for task in tasks),
        count_slot_classes(tasks, service, SlotCriteria(is_down=down.__contains__)),
        min((task.meta.created_at_unix_ms for task in pending), default=None),
        int(not is_started(tasks)) if is_standalone(service) else counts.completed,
        frozenset(task.node_id for task in running if task.node_id not in down),
    )
