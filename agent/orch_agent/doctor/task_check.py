"""Examines a task whose requests fail. Whatever is in doubt yields no finding."""

from __future__ import annotations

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

#: Less than the second after which the kernel tries a full backlog again.
_CONNECT_S: Final = 0.5
_FEWEST_PERIODS: Final = 5
_THROTTLED_SHARE: Final = 0.9


@dataclass(frozen=True, slots=True)
class TaskDoctor:
    """Answers the leader's `TaskExamineCall`."""

    assigned: Callable[[], AssignedObjects]
    stats: StatsReader
    #: The directory in which the network process mounts network namespaces.
    namespaces: Path

    async def examine(self, call: TaskExamineCall) -> TaskExamineResult:
        """Returns all findings, after about two seconds. The leader decides which of them explain the errors."""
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
    """Returns whether a task has hit its CPU limit in nearly every period, and has waited longer than it has run."""
    periods = after.cpu_periods - before.cpu_periods
    throttled = after.cpu_throttled_periods - before.cpu_throttled_periods
    mostly_waits = after.cpu_throttled_ns - before.cpu_throttled_ns >= after.cpu_usage_ns - before.cpu_usage_ns
    return periods >= _FEWEST_PERIODS and throttled >= _THROTTLED_SHARE * periods and mostly_waits


async def check_port(namespace: str | None, addresses: Sequence[str], port: int) -> types.TaskFinding.ValueType | None:
    """Tries a port at a task's addresses. They must agree, because the proxy may use any of them."""
    try:
        accepted = [await _accepts(namespace, [address], port) for address in addresses]
        if any(accepted):
            return types.TASK_FINDING_ACCEPTS_LOCALLY if all(accepted) else None
        is_on_loopback = await _accepts(namespace, LOOPBACK, port)
    except OSError:  # the backlog is full, or the task has exited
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
    """The task's own name needs no server outside the node."""
    try:
        response = await run_inside(namespace, lambda: probe_packets.resolve(DNS_ADDRESS, own_name))
    except (OSError, KernelError):  # the task has exited
        return None
    return types.TASK_FINDING_NO_DNS if response is None else None
