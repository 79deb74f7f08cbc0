"""Exports the node's Prometheus metrics.

Agent metrics are named ``orch_agent_*``. Container metrics use cAdvisor's names, so that existing dashboards work
unchanged. Container counters are read only during a scrape.
"""

import asyncio
import os
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import override

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from orch_agent.errors import LinkLost, LinkRefused
from orch_agent.host.description import memory_total_bytes
from orch_agent.observability.stats import StatsReader
from orch_agent.packet_client import JsonObject, PacketLink
from orch_agent.task.controller import TaskController
from orch_model.enums import enum_word
from orch_model.labels import NAMESPACE_LABEL
from orch_model.templates.placeholders import task_name
from orch_proto import types_pb2 as types
from orch_proto.version import VERSION
from orch_rpc.metrics_server import SCRAPE_WAIT_S
from orch_runtime.protocol import ContainerStats
from orch_support import loggers

log = loggers.get("metrics")
_LABELS = (
    "id",
    "name",
    "image",
    "container_label_com_docker_swarm_service_name",
    "container_label_com_docker_swarm_task_name",
    "container_label_com_docker_stack_namespace",
)


@dataclass(frozen=True, slots=True)
class ContainerSeries:
    """Describes how a field of the runtime's container statistics is exported as a cAdvisor metric."""

    name: str
    field: str
    help: str
    counter: bool = False
    scale: float = 1.0


_CONTAINER_SERIES = (
    ContainerSeries("container_cpu_usage_seconds", "cpu_usage_ns", "CPU time used", counter=True, scale=1e-9),
    ContainerSeries(
        "container_cpu_user_seconds", "cpu_user_ns", "CPU time used in user mode", counter=True, scale=1e-9
    ),
    ContainerSeries(
        "container_cpu_system_seconds", "cpu_system_ns", "CPU time used in the kernel", counter=True, scale=1e-9
    ),
    ContainerSeries("container_cpu_cfs_periods", "cpu_periods", "Elapsed enforcement periods", counter=True),
    ContainerSeries("container_cpu_cfs_throttled_periods", "cpu_throttled_periods", "Throttled periods", counter=True),
    ContainerSeries(
        "container_cpu_cfs_throttled_seconds", "cpu_throttled_ns", "Time spent throttled", counter=True, scale=1e-9
    ),
    ContainerSeries("container_memory_usage_bytes", "memory_usage_bytes", "Memory in use, page cache included"),
    ContainerSeries(
        "container_memory_working_set_bytes", "memory_working_set_bytes", "Memory in use that cannot be reclaimed"
    ),
    ContainerSeries("container_memory_rss", "memory_rss_bytes", "Anonymous memory"),
    ContainerSeries("container_memory_cache", "memory_cache_bytes", "Page cache"),
    # Exported as a gauge: cAdvisor's name lacks the _total suffix that the client library adds to counters.
    ContainerSeries("container_memory_failcnt", "memory_failures", "Times the memory limit was hit"),
    ContainerSeries("container_oom_events", "oom_kills", "Processes killed by the OOM killer", counter=True),
    ContainerSeries("container_spec_memory_limit_bytes", "memory_limit_bytes", "Memory limit, or 0 if unlimited"),
    ContainerSeries("container_processes", "pids_current", "Processes and threads"),
    ContainerSeries("container_start_time_seconds", "started_at_unix_ms", "Start time, Unix seconds", scale=1e-3),
    ContainerSeries("container_fs_reads_bytes", "block_read_bytes", "Bytes read from disks", counter=True),
    ContainerSeries("container_fs_writes_bytes", "block_write_bytes", "Bytes written to disks", counter=True),
)
_NETWORK_SERIES = (
    ("container_network_receive_bytes", "receive_bytes"),
    ("container_network_receive_packets", "receive_packets"),
    ("container_network_receive_errors", "receive_errors"),
    ("container_network_receive_packets_dropped", "receive_dropped"),
    ("container_network_transmit_bytes", "transmit_bytes"),
    ("container_network_transmit_packets", "transmit_packets"),
    ("container_network_transmit_errors", "transmit_errors"),
    ("container_network_transmit_packets_dropped", "transmit_dropped"),
)


@dataclass(slots=True)
class SessionStatus:
    """The current status of the agent's session with the leader, for metrics and the local API."""

    connected: bool = False
    sessions: int = 0
    highest_term: int = 0
    last_error: str = ""


class NodeCollector(Collector):
    """The Prometheus collector for a node's agent, container, route and network metrics.

    It runs in the HTTP server's thread during a scrape, and submits asynchronous work to the agent's event loop.

    Args:
        loop: the agent's event loop.
        controllers: the node's task controllers by task ID.
        stats: reads container counters.
        status: the live session status.
        certificate_expiry_unix_ms: returns the expiry time of the node's certificate.
        network: the link to the network process.
        image_bytes_freed: returns the bytes freed by image garbage collection.
        routes: returns the metrics of the routes.
    """

    def __init__(
        self,
        *,
        loop: asyncio.AbstractEventLoop,
        controllers: Mapping[str, TaskController],
        stats: StatsReader,
        status: SessionStatus,
        certificate_expiry_unix_ms: Callable[[], int],
        network: PacketLink,
        image_bytes_freed: Callable[[], int],
        routes: Callable[[], Coroutine[None, None, Iterable[Metric]]],
    ) -> None:
        self._loop = loop
        self._controllers = controllers
        self._stats = stats
        self._status = status
        self._certificate_expiry_unix_ms = certificate_expiry_unix_ms
        self._network = network
        self._image_bytes_freed = image_bytes_freed
        self._routes = routes

    @override
    def collect(self) -> Iterator[Metric]:
        """Yields all of the node's metrics for a scrape, leaving out those whose source does not answer in time."""
        yield _info("orch_build_info", "Version of orch", {"version": VERSION})
        yield _gauge("machine_cpu_cores", "Number of CPU cores on the node", len(os.sched_getaffinity(0)))
        memory_bytes = memory_total_bytes(Path("/proc/meminfo").read_text(encoding="ascii"))
        yield _gauge("machine_memory_bytes", "Total memory on the node", memory_bytes)
        status = self._status
        yield _gauge("orch_agent_session_connected", "1 while the node has a session", int(status.connected))
        yield _counter("orch_agent_sessions", "Sessions opened", status.sessions)
        ends_s = self._certificate_expiry_unix_ms() / 1000
        yield _gauge("orch_certificate_expiry_timestamp_seconds", "Expiry time of the node's certificate", ends_s)
        freed = self._image_bytes_freed()
        yield _counter("orch_agent_image_freed_bytes", "Bytes freed by removing unused images", freed)
        yield from self._tasks()
        try:
            yield from asyncio.run_coroutine_threadsafe(self._routes(), self._loop).result(SCRAPE_WAIT_S)
        except TimeoutError:
            log.warning("scrape.incomplete", why="HAProxy does not answer")
        try:
            gathered = asyncio.run_coroutine_threadsafe(self._gather(), self._loop)
            containers, network = gathered.result(SCRAPE_WAIT_S)
        except (TimeoutError, LinkLost, LinkRefused) as error:
            log.warning("scrape.incomplete", why=str(error))
            return
        yield from self._containers(containers)
        yield from _network_counters(network)

    async def _gather(self) -> tuple[list[ContainerStats], JsonObject]:
        containers = await self._stats.read()
        network = await self._network.call("status", timeout_s=SCRAPE_WAIT_S)
        return containers, network

    def _tasks(self) -> Iterator[Metric]:
        states = GaugeMetricFamily("orch_agent_tasks", "Tasks on the node by observed state", labels=["state"])
        counts = {name.removeprefix("TASK_STATE_").lower(): 0 for name in types.TaskState.keys()}  # noqa: SIM118
        for controller in list(self._controllers.values()):
            counts[enum_word(types.TaskState, controller.status.state)] += 1
        for state, count in counts.items():
            states.add_metric([state], count)
        yield states

    def _containers(self, containers: list[ContainerStats]) -> Iterator[Metric]:
        labelled = [(self._labels(fields.id), fields) for fields in containers]
        for series in _CONTAINER_SERIES:
            family: CounterMetricFamily | GaugeMetricFamily
            kind = CounterMetricFamily if series.counter else GaugeMetricFamily
            family = kind(series.name, series.help, labels=_LABELS)
            for labels, fields in labelled:
                family.add_metric(labels, float(getattr(fields, series.field)) * series.scale)
            yield family
        for name, field in _NETWORK_SERIES:
            network = CounterMetricFamily(name, name.replace("_", " "), labels=(*_LABELS, "interface"))
            for labels, fields in labelled:
                for counters in fields.networks:
                    if counters.interface != "lo":
                        network.add_metric((*labels, counters.interface), float(getattr(counters, field)))
            yield network

    def _labels(self, container_id: str) -> tuple[str, ...]:
        controller = self._controllers.get(container_id)
        if controller is None:
            return (f"/orch/{container_id}", container_id, "", "", "", "")
        task = controller.task
        name = task_name(task)
        return (
            f"/orch/{container_id}",
            name,
            task.spec.container.image,
            task.service_name,
            name,
            task.service_labels.get(NAMESPACE_LABEL, ""),
        )


def _gauge(name: str, text: str, value: float) -> GaugeMetricFamily:
    return GaugeMetricFamily(name, text, value=value)


def _counter(name: str, text: str, value: float) -> CounterMetricFamily:
    return CounterMetricFamily(name, text, value=value)


def _info(name: str, text: str, labels: dict[str, str]) -> GaugeMetricFamily:
    family = GaugeMetricFamily(name, text, labels=list(labels))
    family.add_metric(list(labels.values()), 1)
    return family


def _network_counters(status: JsonObject) -> Iterator[Metric]:
    counters = status.get("counters") or {}
    drift = CounterMetricFamily("orch_agent_reconcile_drift", "Kernel entries repaired", labels=["kind"])
    for kind, count in (counters.get("repairs") or {}).items():
        drift.add_metric([str(kind)], float(count))
    yield drift
    queries = CounterMetricFamily("orch_dns_queries", "DNS queries from tasks by outcome", labels=["outcome"])
    for outcome, count in (counters.get("dns_queries") or {}).items():
        queries.add_metric([str(outcome)], float(count))
    yield queries
