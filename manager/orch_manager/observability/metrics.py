"""The manager's Prometheus metrics, which docs/reference/metrics.md lists.

Histograms and counters are updated as events occur. Gauges are read from the store on each scrape.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from typing import Final

from prometheus_client import CollectorRegistry, Histogram
from prometheus_client import Counter as CounterMetric
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from orch_consensus.datastore import DatastoreStatus, EndpointStatus, Observer, Role, Suffrage
from orch_consensus.errors import DatastoreFull
from orch_manager import background
from orch_manager.clock import Clock
from orch_manager.members.view import members_of
from orch_manager.state import task_states
from orch_manager.state.census import NO_TASKS, Census
from orch_manager.state.queries import name_of
from orch_manager.state.reconcile_errors import objects_with_reconcile_error
from orch_manager.state.volumes.btrfs import btrfs_copies, protection_of
from orch_manager.state.volumes.copies import node_name
from orch_manager.store.schema import SCHEMA
from orch_manager.store.store import Store
from orch_manager.store.tables import StoreReader, cluster_of
from orch_model.backups.recovery_mode import is_in_recovery_mode
from orch_model.enums import enum_word
from orch_model.nodes import NODE_STATUSES, node_status
from orch_model.resource_pressure import RESOURCES
from orch_model.services.job_completions import SlotState
from orch_model.services.modes import desired_tasks, is_job, is_scheduled, is_standalone, is_stopped, is_suspended
from orch_model.status.backup_problems import is_overdue
from orch_model.status.standby_problems import is_standby_overdue
from orch_proto.backups_pb2 import BackupRecord
from orch_proto.objects_pb2 import CertificateSource, HostCertificate, Node, RolloutPhase, Service, Stack, Task
from orch_proto.types_pb2 import FailureReason, TaskState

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

    def committed(self, duration_s: float) -> None:
        """Records the latency of a commit."""
        self._metrics.commit_duration.observe(duration_s)

    def synced(self, duration_s: float, entries: int, size_bytes: int) -> None:
        """Records the duration of an fsync of the Raft log, and the bytes written."""
        del entries
        self._metrics.fsync_duration.observe(duration_s)
        self._metrics.log_bytes.inc(size_bytes)

    def snapshot_written(self, duration_s: float, size_bytes: int) -> None:
        """Records how long it took to write a Raft snapshot."""
        del size_bytes
        self._metrics.snapshot_duration.observe(duration_s)

    def snapshot_failed(self) -> None:
        """Counts a Raft snapshot that could not be written."""
        self._metrics.snapshots_failed.inc()

    def snapshot_sent(self, *, ok: bool) -> None:
        """Counts a Raft snapshot that was sent to another manager, by whether the transfer succeeded."""
        self._metrics.snapshots_sent.labels("ok" if ok else "failed").inc()

    def snapshot_installed(self, duration_s: float) -> None:
        """Counts a Raft snapshot that this manager has received from the leader and installed."""
        del duration_s
        self._metrics.snapshots_installed.inc()

    def election_started(self) -> None:
        """Counts a leader election that this manager has started."""
        self._metrics.elections.inc()

    def loop_stalled(self, duration_s: float) -> None:
        """Records an event loop stall."""
        self._metrics.loop_stalls.observe(duration_s)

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
                family.add_metric([*_labels_of(self._store, service), reason], count)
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


class ObjectCollector:
    """Collects the Prometheus gauges about nodes, tasks, services, certificates, backups and standbys.

    Their number grows with the cluster, so they are collected in a thread.
    """

    def __init__(self, store: Store, census: Census, clock: Clock) -> None:
        self._store = store
        self._census = census
        self._clock = clock

    async def in_thread(self) -> list[Metric]:
        """Runs `collect` in a thread, so that it does not block the event loop, and returns its metrics.

        Returns no metrics until this manager has loaded the state, because they would describe an empty cluster.
        """
        has_state = self._store.datastore.status().applied_index
        return await self._store.read_in_thread("", self.collect) if has_state else []

    def collect(self) -> list[Metric]:
        """Reads the store, and returns the gauges for nodes, tasks, services, certificates, backups and standbys."""
        return [
            *self._nodes(),
            *self._tasks(),
            *self._services(),
            *self._certificates(),
            *self._backups(),
            *self._standbys(),
            self._objects_with_reconcile_error(),
        ]

    def _nodes(self) -> Iterator[Metric]:
        each = GaugeMetricFamily("orch_node_state", "1 for the state a node is in.", labels=["node", "state"])
        total = GaugeMetricFamily("orch_nodes", "Nodes by state.", labels=["state"])
        short = GaugeMetricFamily("orch_node_shortage", "1 for what a node is short of.", labels=["node", "resource"])
        counted: Counter[str] = Counter(dict.fromkeys(NODE_STATUSES, 0))
        nodes = self._store.all(Node)
        names = Counter(node.description.hostname for node in nodes)
        for node in nodes:
            # A replaced host and its successor share a name, and Prometheus drops duplicate series.
            name = node.description.hostname if names[node.description.hostname] == 1 else ""
            current = node_status(node)
            counted[current] += 1
            each.add_metric([name or node.id, current], 1)
            for resource in {item.capacity.resource for item in node.description.resource_pressures}.intersection(
                RESOURCES
            ):
                short.add_metric([name or node.id, resource], 1)
        yield short
        for state, count in counted.items():
            total.add_metric([state], count)
        yield each
        yield total

    def _tasks(self) -> Iterator[Metric]:
        family = GaugeMetricFamily("orch_tasks", "Tasks by observed state.", labels=["state"])
        counted: Counter[str] = Counter({task_states.state_name(state): 0 for state in TaskState.values()})
        counted.update(self._census.by_state())
        now_ms = self._clock.unix_ms()
        pending = (each.pending_since_unix_ms for each in self._census.by_service().values())
        oldest_ms = max([0, *(now_ms - since_ms for since_ms in pending if since_ms is not None)])
        for state, count in counted.items():
            family.add_metric([state], count)
        yield family
        yield GaugeMetricFamily(
            "orch_task_pending_seconds_max", "Age of the oldest task without a node.", value=oldest_ms / 1000
        )

    def _services(self) -> Iterator[Metric]:
        labels = ["stack", "service"]
        desired = GaugeMetricFamily("orch_service_replicas_desired", "Desired replicas.", labels=labels)
        running = GaugeMetricFamily("orch_service_replicas_running", "Running replicas.", labels=labels)
        up_to_date = GaugeMetricFamily(
            "orch_service_replicas_up_to_date", "Running replicas with the current spec.", labels=labels
        )
        phase = GaugeMetricFamily(
            "orch_service_rollout_phase", "1 for the phase of the latest rollout.", labels=[*labels, "phase"]
        )
        classes = GaugeMetricFamily("orch_service_slots", "Replica slots by condition.", labels=[*labels, "state"])
        required = GaugeMetricFamily("orch_job_completions_desired", "Completions a job needs.", labels=labels)
        slots = GaugeMetricFamily("orch_job_slots", "Slots of a job's current run.", labels=[*labels, "state"])
        stopped = GaugeMetricFamily("orch_service_stopped", "1 while it is stopped by orch stack stop.", labels=labels)
        failing = GaugeMetricFamily(
            "orch_service_failing_route_ratio", "Share of errors of a failing route.", labels=[*labels, "host", "path"]
        )
        census = self._census.by_service()
        for service in self._store.all(Service):
            if service.pending_delete:
                continue  # its missing replicas must not raise an alert
            named = _labels_of(self._store, service)
            stopped.add_metric(named, is_stopped(service))
            if not is_standalone(service):
                phase.add_metric([*named, enum_word(RolloutPhase, service.rollout.phase)], 1)
            for route in service.failing_routes:
                failing.add_metric([*named, route.host, route.path or "/"], route.error_percent / 100)
            counted = census.get(service.id, NO_TASKS)
            tasks = counted.counts
            if is_job(service):
                # A finished job has no running tasks; that must not look like missing replicas.
                required.add_metric(named, desired_tasks(service) or 0)
                for slot_state in SlotState:
                    slots.add_metric([*named, slot_state.value], tasks.job_slots.get(slot_state.value, 0))
                continue
            desired.add_metric(named, max((desired_tasks(service) or 0) - counted.at_rest, 0))
            running.add_metric(named, tasks.running)
            up_to_date.add_metric(named, tasks.up_to_date)
            for name, count in counted.by_slot_class.items():
                classes.add_metric([*named, name], count)
        yield desired
        yield running
        yield up_to_date
        yield phase
        yield classes
        yield stopped
        yield failing
        yield required
        yield slots
        yield from self._schedules()

    def _schedules(self) -> Iterator[Metric]:
        def gauge(name: str, text: str) -> GaugeMetricFamily:
            return GaugeMetricFamily(f"orch_job_{name}", text, labels=["stack", "service"])

        due = gauge("next_run_timestamp_seconds", "When a scheduled job is due next; 0 while it is suspended.")
        success = gauge("last_success_timestamp_seconds", "When a run of a scheduled job last succeeded, or 0.")
        trouble = gauge("run_failed", "1 from a run that did not succeed or was missed, until a later one succeeds.")
        for service in filter(is_scheduled, self._store.all(Service)):
            named, status = _labels_of(self._store, service), service.job_status
            due.add_metric(named, status.next_due_unix_ms / 1000)
            success.add_metric(named, status.last_success_unix_ms / 1000)
            trouble.add_metric(named, status.HasField("trouble") and not is_suspended(service))
        yield from (due, success, trouble)

    def _certificates(self) -> Iterator[Metric]:
        def gauge(name: str, text: str) -> GaugeMetricFamily:
            return GaugeMetricFamily(f"orch_certificate_{name}", text, labels=["host", "source"])

        start = gauge("start_timestamp_seconds", "Start of the validity of a routed host's certificate.")
        expiry = gauge("expiry_timestamp_seconds", "Expiry of a routed host's certificate.")
        failing = gauge("failing", "1 if the last attempt to obtain or renew it failed.")
        for certificate in self._store.all(HostCertificate):
            if self._store.find(Service, host=certificate.id):
                status = certificate.status
                labels = [certificate.id, enum_word(CertificateSource, status.source)]
                start.add_metric(labels, status.not_before_unix_ms / 1000)
                expiry.add_metric(labels, status.not_after_unix_ms / 1000)
                failing.add_metric(labels, bool(status.error))
        yield from (start, expiry, failing)

    def _backups(self) -> Iterator[Metric]:
        def gauge(name: str, text: str) -> GaugeMetricFamily:
            return GaugeMetricFamily(f"orch_backup_{name}", text, labels=["repository"])

        success = gauge("last_success_timestamp_seconds", "The time of the data in the last backup, or 0.")
        size = gauge("size_bytes", "The apparent size of the last backup.")
        pause = gauge("pause_seconds", "How long the last backup froze the tasks that mount the volume.")
        failed = gauge("failed", "1 from a failed backup until the next success.")
        overdue = gauge("overdue", "1 while the last backup is twice as old as its schedule promises.")
        damaged = gauge("damaged", "1 from a check that found damage until one that finds none.")
        for record in self._store.all(BackupRecord):
            success.add_metric([record.id], record.last.time_unix_ms / 1000)
            size.add_metric([record.id], record.last.size_bytes)
            pause.add_metric([record.id], record.last.pause_ms / 1000)
            failed.add_metric([record.id], record.HasField("failure"))
            overdue.add_metric([record.id], is_overdue(record, self._clock.unix_ms()))
            damaged.add_metric([record.id], record.HasField("damage"))
        yield from (success, size, pause, failed, overdue, damaged)
        is_paused = is_in_recovery_mode(cluster_of(self._store))
        yield GaugeMetricFamily("orch_backups_paused", "1 until `orch backup resume` after a restore.", value=is_paused)

    def _standbys(self) -> Iterator[Metric]:
        def gauge(name: str, text: str) -> GaugeMetricFamily:
            return GaugeMetricFamily(f"orch_standby_{name}", text, labels=["volume", "node"])

        time = gauge("timestamp_seconds", "The time of the data in the standby, or 0.")
        failed = gauge("failed", "1 from a failed snapshot until the next success.")
        overdue = gauge("overdue", "1 while the standby is missing, or twice as old as promised.")
        by_volume = {copy.volume: protection_of(self._store, copy) for copy in btrfs_copies(self._store)}
        for volume, found in by_volume.items():
            standby = found.copy.standby
            if found.standby_ms:
                labels = [volume, node_name(self._store, standby.node_id) if standby.snapshot_id else ""]
                time.add_metric(labels, standby.taken_at_unix_ms / 1000)
                failed.add_metric(labels, standby.HasField("failure"))
                overdue.add_metric(labels, not standby.snapshot_id or is_standby_overdue(found, self._clock.unix_ms()))
        yield from (time, failed, overdue)

    def _objects_with_reconcile_error(self) -> Metric:
        family = GaugeMetricFamily(
            "orch_object_faulted", "1 for each object that the leader cannot process.", labels=["kind", "name"]
        )
        for labels in sorted(
            {(SCHEMA[type(item)].label, name_of(item)) for item in objects_with_reconcile_error(self._store)}
        ):
            family.add_metric(labels, 1)
        return family


def _labels_of(reader: StoreReader, service: Service) -> list[str]:
    stack = reader.get(Stack, service.stack_id)
    return [stack.annotations.name if stack is not None else "", service.spec.annotations.name]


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
