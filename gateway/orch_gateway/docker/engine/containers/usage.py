"""Reports the processes and the resource usage of a container."""

import asyncio
import time
from collections.abc import AsyncGenerator
from typing import Final

from aiohttp import web

from orch import InvalidArgument, UserRole
from orch_docker.documents import Json, timestamp_ms
from orch_gateway.backend import Backend
from orch_gateway.docker.engine.containers.lookup import find_container, running_container
from orch_gateway.docker.routing import ApiRequest, ApiRoute
from orch_gateway.docker.streams import stream_json
from orch_model.templates.placeholders import container_id, task_name
from orch_proto.node_pb2 import ContainerProcess, TaskStats
from orch_proto.objects_pb2 import Task

_SAMPLE_INTERVAL_S: Final = 1.0
_PS_COLUMNS: Final = ("UID", "PID", "PPID", "C", "STIME", "TTY", "TIME", "CMD")
#: Block I/O tables that are empty with cgroup v2, in Docker too.
_EMPTY_TABLES: Final = ("io_serviced", "io_queue", "io_service_time", "io_wait_time", "io_merged", "io_time", "sectors")


async def list_processes(request: ApiRequest) -> web.Response:
    """Lists a container's processes for ``docker top``, as ``ps -ef`` on the node would show them."""
    task = await running_container(request)
    if request.text("ps_args") not in {"", "-ef"}:
        raise InvalidArgument("ps options are not supported", "orch does not run ps", "omit them, or use orch top")
    processes = await request.backend.client.tasks.top(task.id)
    node_pids = {process.pid: process.node_pid for process in processes}
    rows = [_process_row(process, node_pids.get(process.parent_pid, 0)) for process in processes]
    return web.json_response({"Titles": _PS_COLUMNS, "Processes": rows})


def _process_row(process: ContainerProcess, parent_pid: int) -> list[str]:
    started_s = process.started_at_unix_ms / 1000
    cpu_s = process.cpu_time_ms // 1000
    return [
        process.user,
        str(process.node_pid),
        str(parent_pid),
        str(int(100 * cpu_s / max(time.time() - started_s, 1))),
        time.strftime("%H:%M", time.localtime(started_s)),
        process.terminal or "?",
        f"{cpu_s // 3600:02d}:{cpu_s // 60 % 60:02d}:{cpu_s % 60:02d}",
        process.command,
    ]


async def container_stats(request: ApiRequest) -> web.StreamResponse:
    """Sends a container's resource usage for ``docker stats``.

    By default it streams one sample every second until the container exits. With ``stream=0`` it sends a single sample.
    """
    backend = request.backend
    task = await find_container(backend, request.reference)
    if request.flag("stream", default=True):
        return await stream_json(request, _samples(backend, task))
    previous = TaskStats()
    current = await _sample(backend, task)
    if current.task_id and not request.flag("one-shot"):
        await asyncio.sleep(_SAMPLE_INTERVAL_S)  # The client computes the CPU load from two samples.
        previous = current
        current = await _sample(backend, task)
    return web.json_response(stats_document(task, current, previous))


async def _samples(backend: Backend, task: Task) -> AsyncGenerator[Json]:
    previous = TaskStats()
    while True:
        current = await _sample(backend, task)
        yield stats_document(task, current, previous)
        if not current.task_id:
            return
        previous = current
        await asyncio.sleep(_SAMPLE_INTERVAL_S)


async def _sample(backend: Backend, task: Task) -> TaskStats:
    """Returns a container's current resource counters, or empty ones if it is not running."""
    return await backend.client.tasks.stats(task) or TaskStats()


def stats_document(task: Task, current: TaskStats, previous: TaskStats) -> Json:
    """Converts two successive samples of a container's usage into Docker's stats JSON for cgroup v2."""
    transferred = (("read", current.block_read_bytes), ("write", current.block_write_bytes))
    return {
        "id": container_id(task),
        "name": f"/{task_name(task)}",
        "read": timestamp_ms(current.sampled_at_unix_ms),
        "preread": timestamp_ms(previous.sampled_at_unix_ms),
        "cpu_stats": _cpu(task, current),
        "precpu_stats": _cpu(task, previous),
        "memory_stats": {
            "usage": current.memory_usage_bytes,
            "limit": current.memory_limit_bytes or current.node_memory_bytes,
            "stats": {
                "anon": current.memory_rss_bytes,
                "file": current.memory_cache_bytes,
                "inactive_file": current.memory_inactive_file_bytes,
            },
        },
        "pids_stats": {"current": current.pids},
        "blkio_stats": {
            "io_service_bytes_recursive": [
                {"major": 0, "minor": 0, "op": op, "value": size} for op, size in transferred
            ],
            **{f"{table}_recursive": [] for table in _EMPTY_TABLES},
        },
        "networks": {
            each.interface: {
                f"{short}_{counter}": getattr(each, f"{direction}_{counter}")
                for short, direction in (("rx", "receive"), ("tx", "transmit"))
                for counter in ("bytes", "packets", "errors", "dropped")
            }
            for each in current.interfaces
        },
        "num_procs": 0,
        "storage_stats": {},
    }


def _cpu(task: Task, sample: TaskStats) -> Json:
    uptime_ms = max(sample.sampled_at_unix_ms - task.status.container.started_at_unix_ms, 0)
    return {
        "cpu_usage": {
            "total_usage": sample.cpu_usage_ns,
            "usage_in_kernelmode": sample.cpu_system_ns,
            "usage_in_usermode": sample.cpu_user_ns,
        },
        # The total time of all CPUs, including idle time. Clients only use differences between samples.
        "system_cpu_usage": uptime_ms * 10**6 * sample.node_cpus,
        "online_cpus": sample.node_cpus,
        "throttling_data": {
            "periods": sample.cpu_periods,
            "throttled_periods": sample.cpu_throttled_periods,
            "throttled_time": sample.cpu_throttled_ns,
        },
    }


ROUTES: Final = (
    ApiRoute("GET", "/containers/{id}/top", list_processes, UserRole.DEPLOY),
    ApiRoute("GET", "/containers/{id}/stats", container_stats, UserRole.READ),
)
