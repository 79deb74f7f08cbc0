"""Measures the load of autoscaled services, and stores the replica counts that `autoscale_rule` decides.

The orchestrator then creates or removes the tasks.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Final

from orch_manager.clock import Clock
from orch_manager.control_loops.orchestrator.autoscale_rule import WINDOW_S, Decision, Sample, decide
from orch_manager.releases.revision_choice import serving_service
from orch_manager.state import task_states
from orch_manager.state.reconcile_errors import attempt
from orch_manager.state.routes import ingress_nodes
from orch_manager.state.traffic import TrafficTable
from orch_manager.store.schema import Kind, StoreObject, copy_of
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import Transaction
from orch_model.services.autoscale import cpu_basis, scale_down_delay_ms, set_autoscaled
from orch_model.services.modes import desired_tasks
from orch_model.services.rollouts import has_unfinished_update
from orch_proto import defaults
from orch_proto.objects_pb2 import Node, Service, Task
from orch_proto.types_pb2 import HEALTH_STATE_UNHEALTHY

#: The cap on one task's CPU load, in multiples of the target. A task in a busy loop, or a node that reports false usage
#: for it, can therefore add at most one replica.
_MOST_PER_TASK: Final = 2.0
_UNREPORTED: Final = "not all nodes have reported"


class Autoscaler:
    """The control loop that sets the replica counts of autoscaled services.

    Args:
        traffic: the request rates and CPU usage that the nodes have reported.
        clock: the time source.
        heartbeat_period_ms: returns the interval at which the nodes report.
    """

    def __init__(self, traffic: TrafficTable, clock: Clock, heartbeat_period_ms: Callable[[], int]) -> None:
        self._traffic = traffic
        self._clock = clock
        self._heartbeat_period_ms = heartbeat_period_ms
        #: The last decision for each autoscaled service, by service ID, or None before its first decision.
        self._last: dict[str, Decision | None] = {}
        self._due_s = math.inf

    def reset(self, reader: StoreReader) -> None:
        """Finds the autoscaled services in the store, and schedules a round of decisions.

        A new leader has no samples, so it scales a service down only after a full scale-down delay.
        """
        self._last = {service.id: self._last.get(service.id) for service in filter(_is_active, reader.all(Service))}
        self._due_s = self._clock.monotonic_s()

    def observe(self, kind: Kind, object_id: str, old: StoreObject | None, new: StoreObject | None) -> None:
        """Tracks which services are autoscaled, and discards a service's samples if its `autoscale` changes."""
        if isinstance(new, Service) and _is_active(new):
            if object_id not in self._last or (isinstance(old, Service) and old.spec.autoscale != new.spec.autoscale):
                self._last[object_id] = None
                self._due_s = self._clock.monotonic_s()
        elif kind is Service:
            self._last.pop(object_id, None)

    def has_work(self) -> bool:
        """Returns whether the next round of decisions is due."""
        return self._due_s <= self._clock.monotonic_s()

    def step(self, transaction: Transaction) -> int | None:
        """Sets the replica counts of all autoscaled services, once per autoscaling interval."""
        now_s = self._clock.monotonic_s()
        if self._due_s <= now_s:
            self._due_s = now_s + defaults.AUTOSCALE_INTERVAL_MS / 1000 if self._last else math.inf
            self._decide_all(transaction, now_s)
        return None if self._due_s == math.inf else transaction.now_unix_ms + math.ceil((self._due_s - now_s) * 1000)

    def _decide_all(self, transaction: Transaction, now_s: float) -> None:
        services = [service for key in list(self._last) if (service := transaction.get(Service, key))]
        self._traffic.cpu.service_ids = {service.id for service in services if service.spec.autoscale.cpu_share}
        since_s = now_s - max(WINDOW_S, defaults.HEARTBEAT_GRACE_PERIODS * self._heartbeat_period_ms() / 1000)
        routed = [service for service in services if service.spec.autoscale.requests_per_second]
        rates: dict[str, float] = defaultdict(float)
        nodes: Iterable[Node] = ()
        if routed:
            for route in self._traffic.routes(routed):
                rates[route.service_id] += route.total.requests_per_second
            nodes = filter(task_states.node_is_up, ingress_nodes(transaction))
        is_counted = self._traffic.reported_until_s(nodes) >= since_s

        def scale(service: Service) -> None:
            tasks = [task for task in transaction.find(Task, service_id=service.id) if task.node_id]
            if target := service.spec.autoscale.requests_per_second:
                load = rates[service.id] / target
                gap = "" if is_counted else _UNREPORTED
            else:
                load, gap = self._cpu_load(service, tasks, since_s, transaction.now_unix_ms)
            sample = Sample(now_s, load, _unreliable_reason(serving_service(service), tasks) or gap)
            decision = self._last[service.id] = decide(service.spec, sample, self._last[service.id])
            if transaction.has_room():
                _write(transaction, service, decision, now_s)
            # The new count was not stored. Remember the old count, so that the next round does not mistake it for a
            # change by a user.
            else:
                self._last[service.id] = replace(decision, replicas=service.spec.mode.replicated.replicas)

        for service in services:
            attempt(service, scale, service)
        self._traffic.autoscaling = {key: last.reason for key, last in self._last.items() if last}

    def _cpu_load(self, service: Service, tasks: list[Task], since_s: float, now_ms: int) -> tuple[float, str]:
        """Returns a service's CPU load, and the reason why some tasks were left out of it ("" if none was).

        The load is the total over the serving tasks, in multiples of the per-replica target. Tasks that are warming up
        or have no recent report are left out.
        """
        load = 0.0
        gap = ""
        for task in filter(task_states.is_serving, tasks):
            warm_up_ms = max(defaults.AUTOSCALE_WARM_UP_MS, task.spec.container.healthcheck.start_period_ms)
            # Without a warm-up, the CPU cost of starting a replica would trigger yet another replica.
            if now_ms - task.running_since_unix_ms < warm_up_ms:
                gap = "a replica has been warming up"
            elif (cores := self._traffic.cpu.cores(task, since_s)) is None:
                gap = _UNREPORTED
            else:
                load += min(_MOST_PER_TASK, cores / cpu_basis(task.spec)[0] / service.spec.autoscale.cpu_share)
        return load, gap


def _is_active(service: Service) -> bool:
    """Returns whether a service is autoscaled, and neither stopped, idle nor being removed."""
    return service.spec.HasField("autoscale") and bool(desired_tasks(service)) and not service.pending_delete


def _unreliable_reason(service: Service, placed: list[Task]) -> str:
    """Returns why a low measured load would not justify scaling a service down, or "" if it would.

    The reasons are an unfinished update, or replicas that are unhealthy or not running. Tasks that have no node yet are
    ignored.
    """
    live = [task for task in placed if task_states.should_run(task)]
    if has_unfinished_update(service):
        return "an update has not finished"
    is_unhealthy = any(task.status.health.state == HEALTH_STATE_UNHEALTHY for task in live)
    if not live or is_unhealthy or not all(map(task_states.is_serving, live)):
        return "not all replicas have been running"
    return ""


def _write(transaction: Transaction, service: Service, decision: Decision, now_s: float) -> None:
    """Stores the autoscaler's replica count in the service, and records whether the service needs more than `max`.

    That flag is set once `max` has been too low for a whole scale-down delay, and cleared once `max` has been enough
    for as long.
    """
    config = service.spec.autoscale
    edited = copy_of(service)
    status = edited.autoscale
    set_autoscaled(edited, decision.replicas, decision.reason)
    is_enough = decision.needs[0].replicas <= config.max_replicas and not any(
        each.unreliable_reason for each in decision.samples
    )
    if now_s - decision.short_since_s >= scale_down_delay_ms(config) / 1000:
        status.short_since_unix_ms = status.short_since_unix_ms or transaction.now_unix_ms - scale_down_delay_ms(config)
    elif status.short_since_unix_ms and is_enough:
        status.short_since_unix_ms = 0
    if edited != service:
        transaction.stage(edited)
