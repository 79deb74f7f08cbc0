"""Finds the cluster's problems repeatedly, without rereading the tasks of services that have not changed."""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from orch_manager.notifications.messages import without_output
from orch_manager.store.schema import StoreObject
from orch_manager.store.store import Store
from orch_model.status.problems import ClusterProblem, Settled, find_problems
from orch_model.status.snapshot import Snapshot
from orch_proto import defaults
from orch_proto.control_pb2 import ClusterEvent, ClusterInfoResponse
from orch_proto.objects_pb2 import Node, Service, Stack, Task


class ProblemFinder:
    """Finds the cluster's current problems incrementally, for notifications.

    Between calls, it caches the tasks of each service, and which services and nodes had no problems.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        self._index = -1
        self._settled = Settled()
        self._groups: dict[str, dict[str, Task]] = {}
        self._memory_kills: Mapping[str, Mapping[str, int]] = {}

    def find(self, now_ms: int, info: ClusterInfoResponse, events: Sequence[ClusterEvent]) -> list[ClusterProblem]:
        """Returns the cluster's current problems. Call it through `Store.read_in_thread`, one call at a time."""
        store = self._store
        if (writes := store.changes_since(self._index)) is None:
            self._settled, self._groups = Settled(), {}
            changed = {task.service_id for task in store.all(Task)}
        else:
            nodes = {write.object_id for write in writes if write.kind is Node}
            self._settled.nodes -= nodes
            changed = {write.service_id for write in writes}
            changed.update(task.service_id for node_id in nodes for task in store.find(Task, node_id=node_id))
        for service_id in changed:
            self._groups.pop(service_id, None)
            if tasks := store.find(Task, service_id=service_id):
                self._groups[service_id] = {task.id: without_output(task) for task in tasks}
        self._settled.services -= changed
        self._index = store.index

        def by_id[T: StoreObject](kind: type[T]) -> dict[str, T]:
            return {item.id: item for item in store.all(kind)}

        snapshot = Snapshot(now_ms, info, by_id(Node), by_id(Stack), by_id(Service), {}, events, self._groups)
        snapshot = replace(snapshot, run_trouble_lasts_ms=defaults.NOTIFY_RUN_TROUBLE_MS)
        if snapshot.memory_kills != self._memory_kills:
            self._memory_kills = snapshot.memory_kills
            self._settled.services.clear()
        return find_problems(snapshot, self._settled)
