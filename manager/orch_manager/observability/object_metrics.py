"""The Prometheus gauges about the cluster's objects, which are read from the store on each scrape."""

from collections import Counter
from collections.abc import Iterator

from prometheus_client.core import GaugeMetricFamily, Metric

from orch_manager.clock import Clock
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
from orch_proto.objects_pb2 import CertificateSource, HostCertificate, Node, RolloutPhase, Service, Stack
from orch_proto.types_pb2 import TaskState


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
            named = service_labels(self._store, service)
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
            named, status = service_labels(self._store, service), service.job_status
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


def service_labels(reader: StoreReader, service: Service) -> list[str]:
    """Returns the values of the labels ``stack`` and ``service`` for a service's metrics."""
    stack = reader.get(Stack, service.stack_id)
    return [stack.annotations.name if stack is not None else "", service.spec.annotations.name]
