"""The CPU usage of autoscaled tasks, which nodes report with their heartbeats. It is only in the leader's memory."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from orch_manager.clock import Clock
from orch_manager.state.task_states import RUNNING
from orch_manager.store.tables import StoreReader
from orch_proto import defaults
from orch_proto.objects_pb2 import Task


class CpuTable:
    """Each node's latest report. The dispatcher writes it, and `Autoscaler` reads it from another thread."""

    def __init__(self, reader: StoreReader, clock: Clock) -> None:
        self._reader = reader
        self._clock = clock
        self._reports: dict[str, tuple[float, dict[str, float]]] = {}
        #: The IDs of the services that have a CPU target. `Autoscaler` replaces it.
        self.service_ids: Collection[str] = ()

    def wanted(self, node_id: str) -> list[str]:
        """Returns the IDs of the tasks that a node must measure."""
        tasks = self._reader.find(Task, node_id=node_id) if self.service_ids else ()
        found = [task.id for task in tasks if task.service_id in self.service_ids and task.status.state == RUNNING]
        return found[: defaults.TRAFFIC_REPORT_ITEMS]

    def record(self, node_id: str, cores: Mapping[str, float]) -> None:
        """Replaces a node's report, without what it was not asked for and what is negative or not a number."""
        valid = {key: cores[key] for key in self.wanted(node_id) if key in cores and cores[key] >= 0}
        self._reports[node_id] = self._clock.monotonic_s(), valid

    def drop_node(self, node_id: str) -> None:
        """Forgets a node whose session has ended."""
        self._reports.pop(node_id, None)

    def cores(self, task: Task, since_s: float) -> float | None:
        """Returns the cores that a task uses, if its node has reported them since that monotonic time."""
        at_s, cores = self._reports.get(task.node_id, (0.0, {}))
        return cores.get(task.id) if at_s >= since_s else None
