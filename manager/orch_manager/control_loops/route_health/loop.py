"""The control loop that records in `Service.failing_routes` which routes have too many failed requests.

`rule` decides when a route is failing. The loop sleeps while no route has errors.
"""

import math
from collections.abc import Callable, Mapping

from orch_manager.clock import Clock
from orch_manager.control_loops.route_health.inquiry import Conclusion, Inquiry, Probe
from orch_manager.control_loops.route_health.rule import Incident, is_bad
from orch_manager.state import task_states
from orch_manager.state.queries import name_of
from orch_manager.state.reconcile_errors import attempt
from orch_manager.state.route_results import HostAndPath, Results, ResultTable
from orch_manager.store.schema import Kind, StoreObject, copy_of
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import Transaction
from orch_model.ingress.access_rules import assigned_routes
from orch_model.services.modes import desired_tasks
from orch_model.services.pods import sidecar_target
from orch_model.status.request_causes import likely_dependencies
from orch_proto import defaults
from orch_proto.objects_pb2 import Node, Service, Stack, Task
from orch_proto.types_pb2 import Route


class RouteHealthChecker:
    """The control loop that decides which routes are failing, from the request results of the ingress nodes.

    Args:
        results: the successes and errors that the ingress nodes have reported.
        examine: starts a probe, which diagnoses a task on its node.
        clock: the time source.
        period_ms: returns the time between two reports of a node.
    """

    def __init__(
        self, results: ResultTable, examine: Callable[[Probe], None], clock: Clock, period_ms: Callable[[], int]
    ) -> None:
        self._results = results
        self._examine = examine
        self._clock = clock
        self._period_ms = period_ms
        #: The open incidents, by service ID and route. A service keeps its entry until its stored failures are gone
        #: too.
        self._incidents: dict[str, dict[HostAndPath, Incident]] = {}
        results.watched = self._incidents.keys()
        #: The IDs of the services whose incidents must be compared with the store, and (in `_started`) of all services
        #: with a task that has just started.
        self._dirty: set[str] = set()
        self._started: set[str] = set()
        self._period_ends_s = -math.inf

    def reset(self, reader: StoreReader) -> None:
        """Creates an incident for each failing route that is recorded in the store, as after an election.

        Existing incidents are kept, because the reset may only be due to a step that was rolled back.
        """
        now_s = self._clock.monotonic_s()
        for service in reader.all(Service):
            for failure in service.failing_routes:
                route = Route(host=failure.host, path=failure.path, port=failure.port, protocol=failure.protocol)
                inquiry = Inquiry(Conclusion(failure.finding, failure.finding_node_id), now_s)
                incident = Incident(route, failure.since_unix_ms, now_s, failure, inquiry)
                self._incidents.setdefault(service.id, {}).setdefault((route.host, route.path), incident)
        self._dirty = set(self._incidents)

    def observe(self, kind: Kind, object_id: str, old: StoreObject | None, new: StoreObject | None) -> None:
        """Tracks the changes to services and tasks that may end a route's incident, such as a new serving task."""
        if kind is Service and object_id in self._incidents:
            self._dirty.add(object_id)
        elif self._incidents and isinstance(new, Task) and _is_serving(old) != _is_serving(new):
            if new.service_id in self._incidents:
                self._dirty.add(new.service_id)
            if _is_serving(new) and not new.HasField("job_iteration"):
                self._started.add(new.service_id)

    def has_work(self) -> bool:
        """Returns whether a change may affect a route with errors, or the next periodic evaluation is due."""
        return bool(self._dirty or self._started) or self._is_due()

    def step(self, transaction: Transaction) -> int | None:
        """Evaluates the routes' request results once per period, and stores any change to the failing routes."""
        now_s = self._clock.monotonic_s()
        if self._is_due():
            self._period_ends_s = now_s + max(self._period_ms(), defaults.HEARTBEAT_PERIOD_MS) / 1000
            taken = self._results.take()
            for service_id in taken.keys() | self._incidents.keys():
                if service := transaction.get(Service, service_id):
                    attempt(service, self._record, service, taken.get(service_id, {}), transaction.now_unix_ms)
                    attempt(service, self._inquire, transaction, service)
        self._note_repairs(transaction)
        for service_id in sorted(self._dirty):
            if not transaction.has_room():
                break
            if service := transaction.get(Service, service_id):
                attempt(service, self._store_failures, transaction, service)
            if service is None or not self._incidents.get(service_id):
                self._incidents.pop(service_id, None)
            self._dirty.discard(service_id)
        self._started &= self._dirty
        wait_s = self._period_ends_s - now_s
        return transaction.now_unix_ms + math.ceil(wait_s * 1000) if wait_s > 0 else None

    def _is_due(self) -> bool:
        has_trouble = bool(self._incidents) or not self._results.is_empty
        return has_trouble and self._period_ends_s <= self._clock.monotonic_s()

    def _record(self, service: Service, results: Mapping[HostAndPath, Results], now_ms: int) -> None:
        now_s = self._clock.monotonic_s()
        incidents = self._incidents.setdefault(service.id, {})
        for key, route in _routes(service).items():
            if key not in incidents and key in results and is_bad(results[key]):
                failing = Route(host=route.host, path=route.path, port=route.port, protocol=route.protocol)
                incidents[key] = Incident(failing, now_ms, now_s)
        for key, incident in list(incidents.items()):
            incident.record(results.get(key, Results()), now_s)
            if incident.is_over(now_s):
                del incidents[key]
        self._dirty.add(service.id)

    def _inquire(self, reader: StoreReader, service: Service) -> None:
        now_s = self._clock.monotonic_s()
        for incident in self._incidents.get(service.id, {}).values():
            incident.collect_findings(now_s)
            if incident.failure is not None and incident.inquiry.is_due(now_s):
                serving = filter(task_states.is_serving, reader.find(Task, service_id=service.id))
                for probe in incident.inquiry.begin(service, incident.failure, serving):
                    self._examine(probe)

    def _note_repairs(self, reader: StoreReader) -> None:
        """Marks a service's route incidents as possibly repaired when a relevant task has started.

        The new task may belong to the service itself, or to a service that it uses. A task that may only have started
        because its service woke from scale to zero does not count.
        """
        by_owner: dict[str, list[Service]] = {}
        for service_id in self._started:
            service = reader.get(Service, service_id)
            if service and not _may_have_woken(service):
                by_owner.setdefault(service.stack_id or service.id, []).append(service)
        if not by_owner:
            return
        for service_id, incidents in self._incidents.items():
            service = reader.get(Service, service_id)
            if service and _uses_any(reader, service, by_owner.get(service.stack_id or service.id, [])):
                for incident in incidents.values():
                    # When a node fails, its tasks are replaced and its errors stop, although nothing has improved.
                    if all(task_states.node_is_up(reader.get(Node, each)) for each in incident.reporting_node_ids):
                        incident.note_repair()

    def _store_failures(self, transaction: Transaction, service: Service) -> None:
        incidents = self._incidents.get(service.id, {})
        if incidents:
            self._drop_obsolete(transaction, service, incidents)
        failures = [each.failure for _, each in sorted(incidents.items()) if each.failure is not None]
        if failures != list(service.failing_routes):
            edited = copy_of(service)
            del edited.failing_routes[:]
            edited.failing_routes.extend(failures)
            transaction.stage(edited)

    def _drop_obsolete(self, reader: StoreReader, service: Service, incidents: dict[HostAndPath, Incident]) -> None:
        revisions = {task.spec_version for task in reader.find(Task, service_id=service.id) if _is_serving(task)}
        # On a service's first start, nothing has worked yet that could be broken. A start that fails or takes too long
        # is reported as a separate problem.
        is_first_start = desired_tasks(service) and not revisions and not service.HasField("stable_revision")
        routes = _routes(service)
        for key, incident in list(incidents.items()):
            target = (incident.route.port, incident.route.protocol)
            is_gone = key not in routes or (routes[key].port, routes[key].protocol) != target
            if is_gone or is_first_start or incident.is_superseded(revisions, has_new_task=service.id in self._started):
                del incidents[key]


def _is_serving(item: StoreObject | None) -> bool:
    return isinstance(item, Task) and task_states.is_serving(item)


def _uses_any(reader: StoreReader, service: Service, members: list[Service]) -> bool:
    stack = reader.get(Stack, service.stack_id)
    used = likely_dependencies(service, members, name_of(stack) if stack else "")
    return bool(members) and not set(map(name_of, members)).isdisjoint(used)


def _may_have_woken(service: Service) -> bool:
    """Returns whether a service's new task may be due to waking from scale to zero.

    That includes every sidecar, because a sidecar wakes with its main service.
    """
    return bool(service.spec.idle_after_ms or sidecar_target(service.spec.task))


def _routes(service: Service) -> dict[HostAndPath, Route]:
    return {(route.host, route.path): route for route in assigned_routes(service) if not route.redirect}
