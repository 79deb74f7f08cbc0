"""Tracks the CPU usage of autoscaled tasks, which nodes report with their heartbeats.

The figures exist only in the leader's memory.
"""

from collections.abc import Collection, Mapping

from orch_manager.clock import Clock
from orch_manager.state.task_states import RUNNING
from orch_manager.store.tables import StoreReader
from orch_proto import defaults
from orch_proto.objects_pb2 import Task


class CpuTable:
    """The latest CPU usage that each node has reported for its autoscaled tasks.

    The dispatcher writes the table, and `Autoscaler` reads it from another thread.
    """

    def __init__(self, reader: StoreReader, clock: Clock) -> None:
        self._reader = reader
        self._clock = clock
        self._reports: dict[str, tuple[float, dict[str, float]]] = {}
        #: The IDs of the services that autoscale on CPU usage. `Autoscaler` replaces this collection.
        self.service_ids: Collection[str] = ()

    def wanted(self, node_id: str) -> list[str]:
        """Returns the IDs of the running tasks whose CPU usage a node must report for the autoscaler."""
        tasks = self._reader.find(Task, node_id=node_id) if self.service_ids else ()
        found = [task.id for task in tasks if task.service_id in self.service_ids and task.status.state == RUNNING]
        return found[: defaults.TRAFFIC_REPORT_ITEMS]

    def record(self, node_id: str, cores: Mapping[str, float]) -> None:
        """Stores a node's latest CPU report, which maps task IDs to the number of cores in use.

        Tasks that the node was not asked to measure are ignored, as are negative and NaN values.
        """
        valid = {key: cores[key] for key in self.wanted(node_id) if key in cores and cores[key] >= 0}
        self._reports[node_id] = self._clock.monotonic_s(), valid

    def drop_node(self, node_id: str) -> None:
        """Discards the CPU report of a node whose session has ended."""
        self._reports.pop(node_id, None)

    def cores(self, task: Task, since_s: float) -> float | None:
        """Returns how many CPU cores a task uses, or None without a report since the monotonic time `since_s`."""
        at_s, cores = self._reports.get(task.node_id, (0.0, {}))
        return cores.get(task.id) if at_s >= since_s else None
