"""Reads container resource usage from the runtime and caches it for one second."""

import asyncio
import os
import time
from collections.abc import Collection

from msgspec.structs import asdict

from orch_agent.runtime import Runtime
from orch_proto import node_pb2 as calls
from orch_runtime.protocol import ContainerStats
from orch_support.clock import now_unix_ms

CACHE_TTL_S = 1.0


class StatsReader:
    """Reads the resource usage counters of the node's containers from the runtime, with a one-second cache."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._lock = asyncio.Lock()
        self._read_at = 0.0
        self._read_at_unix_ms = 0
        self._stats: list[ContainerStats] = []

    async def read(self) -> list[ContainerStats]:
        """Returns the counters of all containers. They are at most one second old.

        Raises:
            LinkLost, LinkRefused: the request to the supervisor failed.
        """
        async with self._lock:
            if time.monotonic() - self._read_at > CACHE_TTL_S:
                self._stats = await self._runtime.stats()
                self._read_at = time.monotonic()
                self._read_at_unix_ms = now_unix_ms()
            return self._stats

    async def for_tasks(self, task_ids: Collection[str]) -> list[calls.TaskStats]:
        """Returns the counters of the given tasks, or of all tasks if `task_ids` is empty."""
        chosen = [fields for fields in await self.read() if not task_ids or fields.id in task_ids]
        return [_task_stats(fields, self._read_at_unix_ms) for fields in chosen]


def _task_stats(fields: ContainerStats, read_at_unix_ms: int) -> calls.TaskStats:
    outside = [network for network in fields.networks if network.interface != "lo"]
    return calls.TaskStats(
        task_id=fields.id,
        cpu_usage_ns=fields.cpu_usage_ns,
        memory_usage_bytes=fields.memory_usage_bytes,
        memory_limit_bytes=fields.memory_limit_bytes,
        pids=fields.pids_current,
        network_receive_bytes=sum(network.receive_bytes for network in outside),
        network_transmit_bytes=sum(network.transmit_bytes for network in outside),
        block_read_bytes=fields.block_read_bytes,
        block_write_bytes=fields.block_write_bytes,
        sampled_at_unix_ms=read_at_unix_ms,
        cpu_user_ns=fields.cpu_user_ns,
        cpu_system_ns=fields.cpu_system_ns,
        cpu_periods=fields.cpu_periods,
        cpu_throttled_periods=fields.cpu_throttled_periods,
        cpu_throttled_ns=fields.cpu_throttled_ns,
        memory_rss_bytes=fields.memory_rss_bytes,
        memory_cache_bytes=fields.memory_cache_bytes,
        memory_inactive_file_bytes=max(fields.memory_usage_bytes - fields.memory_working_set_bytes, 0),
        node_cpus=os.cpu_count() or 1,
        node_memory_bytes=os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"),
        interfaces=[calls.InterfaceStats(**asdict(network)) for network in outside],
    )
