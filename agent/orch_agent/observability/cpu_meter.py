"""Measures the CPU usage of the tasks that the leader asks about, for autoscaling."""

import time
from collections.abc import Sequence

from orch_agent.errors import LinkLost, LinkRefused
from orch_agent.runtime import Runtime
from orch_proto.dispatcher_pb2 import CpuReport


class CpuMeter:
    """Computes the average CPU usage of tasks between two heartbeats, for autoscaling.

    A task's first reading only sets its baseline, so the load of its start-up is not counted.
    """

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._read_at_ns = 0
        self._usage_ns: dict[str, int] = {}

    async def report(self, task_ids: Sequence[str]) -> CpuReport | None:
        """Returns the average number of cores that each task has used since the last call, or None without figures."""
        try:
            containers = await self._runtime.stats(list(task_ids)) if task_ids else []
        except LinkLost, LinkRefused:
            # Either a container has just been removed, or the supervisor has a problem that `NodeHealth` reports.
            return None
        before = self._usage_ns
        since_ns = self._read_at_ns
        self._usage_ns = {item.id: item.cpu_usage_ns for item in containers}
        self._read_at_ns = time.monotonic_ns()
        used = {key: max(0, self._usage_ns[key] - before[key]) for key in self._usage_ns.keys() & before.keys()}
        if not used:
            return None
        elapsed_ns = self._read_at_ns - since_ns
        return CpuReport(cores={task_id: used_ns / elapsed_ns for task_id, used_ns in used.items()})
