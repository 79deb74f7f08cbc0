"""Diagnoses a task whose requests fail, by checking its port, its DNS and its CPU throttling.

An inconclusive check yields no finding.
"""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from orch_agent.assignments import AssignedObjects
from orch_agent.doctor.namespaces import run_inside
from orch_agent.network import probe_packets
from orch_agent.observability.stats import CACHE_TTL_S, StatsReader
from orch_agent.task.connections import LOOPBACK, connect_to_first
from orch_kernel import KernelError
from orch_network.limits import DNS_ADDRESS
from orch_proto import types_pb2 as types
from orch_proto.node_pb2 import TaskExamineCall, TaskExamineResult, TaskStats

#: The connect timeout. It is less than the second after which the kernel retries a connection to a full backlog.
_CONNECT_S: Final = 0.5
_FEWEST_PERIODS: Final = 5
_THROTTLED_SHARE: Final = 0.9


@dataclass(frozen=True, slots=True)
class TaskDoctor:
    """Diagnoses a task on this node whose requests fail, when the leader sends a `TaskExamineCall`."""

    assigned: Callable[[], AssignedObjects]
    stats: StatsReader
    #: The directory in which the network process mounts network namespaces.
    namespaces: Path

    async def examine(self, call: TaskExamineCall) -> TaskExamineResult:
        """Checks a task's CPU throttling, DNS and listening port, and returns all findings.

        This takes up to about two seconds. The leader decides which of the findings explain the failed requests.
        """
        tasks = self.assigned().tasks
        task = tasks.get(call.task_id)
        if task is None:
            return TaskExamineResult()
        checks = [self._check_cpu(task.id)]
        main_task = tasks.get(task.target_task_id or task.id)
        if main_task is not None and main_task.spec.container.namespaces.network != "host":
            namespace = self.namespaces / f"task-{main_task.id}"
            addresses = [each.addresses[0].partition("/")[0] for each in main_task.networks if each.addresses]
            if addresses:
                checks.append(_check_dns(namespace, main_task.service_name))
            if addresses and call.port:
                checks.append(check_port(str(namespace), addresses, call.port))
        return TaskExamineResult(findings=filter(None, await asyncio.gather(*checks)))

    async def _check_cpu(self, task_id: str) -> types.TaskFinding.ValueType | None:
        before = await self.stats.for_tasks([task_id])
        if not before or not before[0].cpu_throttled_periods:
            return None
        await asyncio.sleep(2 * CACHE_TTL_S)
        after = await self.stats.for_tasks([task_id])
        return types.TASK_FINDING_THROTTLED if after and is_starved(before[0], after[0]) else None


def is_starved(before: TaskStats, after: TaskStats) -> bool:
    """Returns whether a task was starved of CPU between two samples of its statistics.

    That is the case if it was throttled in nearly every scheduling period, and spent at least as long throttled as
    running.
    """
    periods = after.cpu_periods - before.cpu_periods
    throttled = after.cpu_throttled_periods - before.cpu_throttled_periods
    mostly_waits = after.cpu_throttled_ns - before.cpu_throttled_ns >= after.cpu_usage_ns - before.cpu_usage_ns
    return periods >= _FEWEST_PERIODS and throttled >= _THROTTLED_SHARE * periods and mostly_waits


async def check_port(namespace: str | None, addresses: Sequence[str], port: int) -> types.TaskFinding.ValueType | None:
    """Tests whether a task accepts TCP connections on a port, by connecting from inside its network namespace.

    Returns:
        Whether the port is open at all of the task's addresses, only on loopback, or nowhere. None if the test is
        inconclusive, which includes a port that is open at only some addresses, because the proxy may use any of them.
    """
    try:
        accepted = [await _accepts(namespace, [address], port) for address in addresses]
        if any(accepted):
            return types.TASK_FINDING_ACCEPTS_LOCALLY if all(accepted) else None
        is_on_loopback = await _accepts(namespace, LOOPBACK, port)
    except OSError:  # The listen backlog is full, or the task has exited.
        return None
    return types.TASK_FINDING_ONLY_LOOPBACK if is_on_loopback else types.TASK_FINDING_NOT_LISTENING


async def _accepts(namespace: str | None, addresses: Sequence[str], port: int) -> bool:
    try:
        async with asyncio.timeout(_CONNECT_S):
            connection = await connect_to_first(namespace, addresses, port)
    except ConnectionRefusedError:
        return False
    connection.close()
    return True


async def _check_dns(namespace: Path, own_name: str) -> types.TaskFinding.ValueType | None:
    """Returns `TASK_FINDING_NO_DNS` if the DNS server does not respond in a task's network namespace, or else None.

    The query is for the task's own service name, which needs no server outside the node.
    """
    try:
        response = await run_inside(namespace, lambda: probe_packets.resolve(DNS_ADDRESS, own_name))
    except OSError, KernelError:  # the task has exited
        return None
    return types.TASK_FINDING_NO_DNS if response is None else None
