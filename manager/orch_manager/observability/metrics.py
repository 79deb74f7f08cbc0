"""The manager's Prometheus metrics, which docs/reference/metrics.md lists.

Histograms and counters are updated as events occur. Gauges are read on each scrape. Those about the
cluster's objects are in `object_metrics`.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from typing import Final, override

from prometheus_client import CollectorRegistry, Histogram
from prometheus_client import Counter as CounterMetric
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from orch_consensus.datastore import DatastoreStatus, EndpointStatus, Observer, Role, Suffrage
from orch_consensus.errors import DatastoreFull
from orch_manager import background
from orch_manager.members.view import members_of
from orch_manager.observability.object_metrics import service_labels
from orch_manager.store.schema import SCHEMA
from orch_manager.store.store import Store
from orch_model.enums import enum_word
from orch_proto.objects_pb2 import Service, Task
from orch_proto.types_pb2 import FailureReason

_FAST: Final = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0)


class ManagerMetrics:
    """The manager's Prometheus registry, with the counters and histograms that are updated as events occur."""

    def __init__(self) -> None:
        self.registry = CollectorRegistry()
        self.schedule_duration = self._histogram("orch_schedule_duration_seconds", "Time to place a round of tasks.")
        self.step_duration = self._histogram("orch_control_loops_step_seconds", "Duration of one control loop step.")
        self.commit_duration = self._histogram(
            "orch_raft_commit_duration_seconds", "Time to commit and apply a proposal."
        )
        self._exports_own_log = True
        self.fsync_duration = self._histogram("orch_raft_wal_fsync_duration_seconds", "Time to write and sync the log.")
        self.reconcile_errors = CounterMetric(
            "orch_faults_total", "Failed attempts to process an object.", ["stage"], registry=self.registry
        )
        self.notifications = CounterMetric(
            "orch_notifications_total",
            "Attempts to deliver a message or heartbeat.",
            ["destination", "result"],  # "destination" is the receiver; dashboards use this label
            registry=self.registry,
        )
        self.orders = CounterMetric(
            "orch_certificate_orders_total", "Orders of certificates for routes.", ["result"], registry=self.registry
        )
        self.filtered = CounterMetric(
            "orch_scheduler_filtered_total", "Nodes rejected by each filter.", ["filter"], registry=self.registry
        )
        #: The number of failed tasks, by service ID and then by reason. `StateCollector` exports them.
        self.failures: dict[str, Counter[str]] = {}
        self.proposals_failed = CounterMetric(
            "orch_raft_proposals_failed_total", "Writes that raised an error.", ["error"], registry=self.registry
        )
        self.leader_changes = CounterMetric(
            "orch_raft_leader_changes_total", "Leader changes observed.", registry=self.registry
        )
        self.rpc_duration = Histogram(
            "orch_rpc_duration_seconds",
            "Duration of served calls.",
            ["method", "code"],
            buckets=_FAST,
            registry=self.registry,
        )
        self.elections = CounterMetric(
            "orch_raft_elections_total", "Elections started by this manager.", registry=self.registry
        )
        self.snapshots_sent = CounterMetric(
            "orch_raft_snapshots_sent_total", "Snapshots sent to other managers.", ["result"], registry=self.registry
        )
        self.snapshot_duration = self._histogram(
            "orch_raft_snapshot_duration_seconds", "Time to write and sync a snapshot."
        )
        self.snapshots_failed = CounterMetric(
            "orch_raft_snapshots_failed_total", "Snapshots that could not be written.", registry=self.registry
        )
        self.snapshots_installed = CounterMetric(
            "orch_raft_snapshots_installed_total",
            "Snapshots installed from the leader.",
            registry=self.registry,
        )
        self.log_bytes = CounterMetric(
            "orch_raft_wal_written_bytes_total", "Bytes written to the log and synced.", registry=self.registry
        )
        self.loop_stalls = self._histogram("orch_event_loop_stall_seconds", "Duration of event loop stalls.")
        self.forwarded = CounterMetric(
            "orch_rpc_forwarded_total", "Calls forwarded to the leader.", ["method"], registry=self.registry
        )

    def _histogram(self, name: str, text: str) -> Histogram:
        return Histogram(name, text, buckets=_FAST, registry=self.registry)

    def export_own_log(self, *, enabled: bool) -> None:
        """Sets whether to export the metrics of log syncs and sent snapshots.

        They apply only to the embedded datastore, where the manager stores and replicates the log itself.
        """
        if enabled != self._exports_own_log:
            self._exports_own_log = enabled
            for metric in (self.fsync_duration, self.log_bytes, self.snapshots_sent):
                if enabled:
                    self.registry.register(metric)
                else:
                    self.registry.unregister(metric)

    # ---- hooks ---------------------------------------------------------------------------------------

    def call_forwarded(self, method: str) -> None:
        """Counts a call forwarded to the leader."""
        self.forwarded.labels(method.rpartition("/")[2]).inc()

    def rpc_served(self, method: str, code: str, duration_s: float) -> None:
        """Records the duration of a served gRPC call in the metrics, by method and status code."""
        self.rpc_duration.labels(method.rpartition("/")[2], code).observe(duration_s)

    def scheduled(self, duration_s: float, filtered: Counter[str]) -> None:
        """Records the duration of a scheduler round in the metrics, and how many nodes each filter rejected."""
        self.schedule_duration.observe(duration_s)
        for name, count in filtered.items():
            self.filtered.labels(name).inc(count)

    def task_failed(self, task: Task) -> None:
        """Counts a failed task in the metrics, by its service and the reason for the failure."""
        reason = enum_word(FailureReason, task.status.reason)
        self.failures.setdefault(task.service_id, Counter())[reason] += 1

    def service_removed(self, service_id: str) -> None:
        """Drops a removed service's task failure counts from the metrics."""
        self.failures.pop(service_id, None)


class RaftObserver(Observer):
    """Records the datastore's measurements, such as commit latency and elections, in the Prometheus metrics."""

    def __init__(self, metrics: ManagerMetrics) -> None:
        self._metrics = metrics

    @override
    def committed(self, duration_s: float) -> None:
        """Records the latency of a commit."""
        self._metrics.commit_duration.observe(duration_s)

    @override
    def synced(self, duration_s: float, entries: int, size_bytes: int) -> None:
        """Records the duration of an fsync of the Raft log, and the bytes written."""
        del entries
        self._metrics.fsync_duration.observe(duration_s)
        self._metrics.log_bytes.inc(size_bytes)

    @override
    def snapshot_written(self, duration_s: float, size_bytes: int) -> None:
        """Records how long it took to write a Raft snapshot."""
        del size_bytes
        self._metrics.snapshot_duration.observe(duration_s)

    @override
    def snapshot_failed(self) -> None:
        """Counts a Raft snapshot that could not be written."""
        self._metrics.snapshots_failed.inc()

    @override
    def snapshot_sent(self, *, ok: bool) -> None:
        """Counts a Raft snapshot that was sent to another manager, by whether the transfer succeeded."""
        self._metrics.snapshots_sent.labels("ok" if ok else "failed").inc()

    @override
    def snapshot_installed(self, duration_s: float) -> None:
        """Counts a Raft snapshot that this manager has received from the leader and installed."""
        del duration_s
        self._metrics.snapshots_installed.inc()

    @override
    def election_started(self) -> None:
        """Counts a leader election that this manager has started."""
        self._metrics.elections.inc()

    @override
    def loop_stalled(self, duration_s: float) -> None:
        """Records an event loop stall."""
        self._metrics.loop_stalls.observe(duration_s)

    @override
    def proposal_failed(self, error_name: str) -> None:
        """Counts a failed write to the datastore, by the name of the error."""
        self._metrics.proposals_failed.labels(error_name).inc()


class StateCollector:
    """The Prometheus collector for the metrics that are read on the event loop at each scrape.

    They describe the datastore, its members and the size of the store, and count task failures.

    Args:
        store: the cluster state.
        version: the orch version.
        node_id: this manager's node.
        dropped: the number of dropped task statuses, by reason.
        failures: the number of failed tasks, by service ID and reason.
    """

    def __init__(
        self,
        store: Store,
        *,
        version: str,
        node_id: str,
        dropped: Counter[str],
        failures: dict[str, Counter[str]],
    ) -> None:
        self._store = store
        self._version = version
        self._node_id = node_id
        self._dropped = dropped
        self._failures = failures

    def describe(self) -> Iterable[Metric]:
        """Returns no metric descriptions, so that Prometheus's registry does not call `collect` on registration."""
        return ()

    def collect(self) -> Iterator[Metric]:
        """Yields the current metrics of the build, the datastore, the store and failed tasks, for one scrape."""
        info = GaugeMetricFamily(
            "orch_build_info", "Version information; always 1.", labels=["version", "node", "role"]
        )
        info.add_metric([self._version, self._node_id, "manager"], 1)
        yield info
        status = self._store.datastore.status()
        yield from self._raft(status)
        yield from _datastore(status)
        if not status.applied_index:
            return  # a manager without the state would report an empty cluster
        yield from self._members(status)
        yield self._task_failures()
        objects = GaugeMetricFamily("orch_store_objects", "Objects in the store.", labels=["kind"])
        for kind, count in self._store.counts().items():
            objects.add_metric([SCHEMA[kind].label], count)
        yield objects
        yield GaugeMetricFamily("orch_store_watches", "Open watches on the store.", value=self._store.watch_count)
        dropped = CounterMetricFamily(
            "orch_dispatcher_statuses_dropped", "Task statuses that were rejected.", labels=["reason"]
        )
        for reason, count in self._dropped.items():
            dropped.add_metric([reason], count)
        yield dropped
        errors = CounterMetricFamily(
            "orch_background_errors", "Unexpected errors in the leader's background services.", labels=["name"]
        )
        for name, count in list(background.crash_counts.items()):
            errors.add_metric([name], count)
        yield errors

    def _task_failures(self) -> Metric:
        family = CounterMetricFamily(
            "orch_service_task_failures_total", "Tasks that failed.", labels=["stack", "service", "reason"]
        )
        for service_id, counts in list(self._failures.items()):
            service = self._store.get(Service, service_id)
            if service is None or service.pending_delete:  # perhaps removed under another leader
                del self._failures[service_id]
                continue
            for reason, count in counts.items():
                family.add_metric([*service_labels(self._store, service), reason], count)
        return family

    @staticmethod
    def _raft(status: DatastoreStatus) -> Iterator[Metric]:
        for name, text, value in (
            ("orch_raft_has_leader", "1 when a leader is known.", status.leader_id is not None),
            ("orch_raft_is_leader", "1 on the leader.", status.role is Role.LEADER),
            ("orch_raft_term", "The current term.", status.term),
            ("orch_raft_commit_index", "Index of the last committed entry.", status.commit_index),
            ("orch_raft_applied_index", "Index of the last applied entry.", status.applied_index),
            ("orch_raft_last_index", "Index of the last entry of the log.", status.last_index),
            ("orch_raft_snapshot_index", "Index of the newest snapshot.", status.last_snapshot_index),
            ("orch_raft_proposals_pending", "Writes waiting to be committed.", status.waiting_proposals),
        ):
            yield GaugeMetricFamily(name, text, value=float(value))
        role = GaugeMetricFamily("orch_raft_role", "1 for the role of this manager.", labels=["role"])
        for item in Role:
            role.add_metric([item.value], float(item is status.role))
        yield role

    def _members(self, status: DatastoreStatus) -> Iterator[Metric]:
        """Yields gauges for the number of Raft members and, on the leader, each peer's status and the tolerance.

        The tolerance is how many more managers may fail before the quorum is lost.
        """
        members = members_of(self._store.datastore)
        total = GaugeMetricFamily("orch_raft_members", "Managers by suffrage.", labels=["suffrage"])
        for suffrage in Suffrage:
            total.add_metric([suffrage.value], sum(1 for member in members if member.member.suffrage is suffrage))
        yield total
        match = GaugeMetricFamily("orch_raft_peer_match_index", "Last index on a manager's disk.", labels=["peer"])
        reach = GaugeMetricFamily("orch_raft_peer_reachable", "1 if the leader can reach the peer.", labels=["peer"])
        tolerance = GaugeMetricFamily("orch_raft_failure_tolerance", "Further manager failures tolerated.")
        if status.role is Role.LEADER:
            quorum = self._store.datastore.quorum
            tolerance.add_metric([], quorum.failure_tolerance(member.quorum_status for member in members))
            if status.peers:
                for item in members:
                    match.add_metric([item.member.node_id], item.match)
                    reach.add_metric([item.member.node_id], float(item.reachable))
        yield tolerance
        yield reach
        if status.external is None:
            yield match


def _datastore(status: DatastoreStatus) -> Iterator[Metric]:
    """Yields gauges for the health of etcd and its endpoints, or nothing with the embedded datastore.

    A value that is unknown has no series.
    """
    if (datastore := status.external) is None:
        return
    is_full = datastore.is_full or isinstance(status.problem, DatastoreFull)
    tolerance = datastore.failure_tolerance if datastore.voters else None
    expiry_s = datastore.certificate_expiry_unix_ms / 1000
    for name, text, value in (
        ("usable", "1 while this manager can read and write its state in etcd.", not (status.problem or is_full)),
        ("full", "1 while etcd refuses writes for lack of space.", is_full),
        ("members", "Voting members of etcd.", datastore.voters or None),
        ("failure_tolerance", "Further failures of etcd's members tolerated.", tolerance),
        ("certificate_expiry_timestamp_seconds", "Expiry of the client certificate.", expiry_s or None),
    ):
        yield GaugeMetricFamily(f"orch_datastore_{name}", text, value=value)
    gauges: tuple[tuple[str, str, Callable[[EndpointStatus], float | None]], ...] = (
        ("endpoint_up", "1 if the endpoint is healthy.", lambda each: not each.problem),
        ("endpoint_is_leader", "1 for the leader of etcd.", lambda each: None if each.problem else each.is_leader),
        ("latency_seconds", "Duration of the last read.", lambda each: None if each.problem else each.latency_s),
        ("size_bytes", "Size of the database file.", lambda each: each.size_bytes or None),
        ("in_use_bytes", "What defragmentation cannot free.", lambda each: each.in_use_bytes or None),
        ("quota_bytes", "The size at which etcd refuses writes.", lambda each: each.quota_bytes or None),
    )
    for name, text, read in gauges:
        family = GaugeMetricFamily(f"orch_datastore_{name}", text, labels=["endpoint"])
        for endpoint in datastore.endpoints:
            if (measured := read(endpoint)) is not None:
                family.add_metric([endpoint.url], measured)
        yield family
