"""Scales a service to zero when its routes have had no requests for `idle_after`, and wakes it on a request.

A lack of reports does not count as idleness: every ingress node that is up must have reported on the whole period. A
change by a user wakes the service in the transaction of that change (`releases/changes.py`).
"""

import math
from typing import Final

from orch_manager.clock import Clock
from orch_manager.state import task_states
from orch_manager.state.reconcile_errors import attempt
from orch_manager.state.routes import ingress_nodes
from orch_manager.state.traffic import TrafficTable
from orch_manager.store.schema import Kind, StoreObject, copy_of
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import Transaction
from orch_model.services.autoscale import set_autoscaled, was_autoscaled
from orch_model.services.modes import desired_tasks, routes_to_tasks
from orch_model.services.revisions import has_fallback, is_waiting
from orch_model.services.rollouts import has_unfinished_update
from orch_proto.objects_pb2 import NODE_STATE_DOWN, ROLLOUT_PHASE_SUCCEEDED, Service, Task

#: How often to check a service whose idle period is over, while it still waits for the nodes' reports or for its tasks.
_RECHECK_S: Final = 1.0


class IdleScaler:
    """The control loop that scales idle services to zero, and wakes them when a request arrives.

    It only sets and clears `Service.idle_since_unix_ms`. The orchestrator then removes or creates the tasks.
    """

    def __init__(self, traffic: TrafficTable, clock: Clock) -> None:
        self._traffic = traffic
        self._clock = clock
        #: The monotonic time of the last change to each service that may become idle, by service ID.
        self._changed_s: dict[str, float] = {}
        self._check_at_s = math.inf

    def reset(self, reader: StoreReader) -> None:
        """Finds the services in the store that may be scaled to zero.

        A new leader waits for a full `idle_after` period before it scales a service to zero.
        """
        now_s = self._clock.monotonic_s()
        services = filter(_may_become_idle, reader.all(Service))
        self._changed_s = {service.id: self._changed_s.get(service.id, now_s) for service in services}
        self._check_at_s = now_s

    def observe(self, kind: Kind, object_id: str, old: StoreObject | None, new: StoreObject | None) -> None:
        """Restarts a service's idle timer when the service is changed, is woken or has finished an update."""
        if isinstance(new, Service) and _may_become_idle(new):
            is_same = isinstance(old, Service) and (old.spec == new.spec or was_autoscaled(old, new))
            if not is_same or object_id not in self._changed_s:
                self._changed_s[object_id] = self._check_at_s = self._clock.monotonic_s()
        elif kind is Service:
            self._changed_s.pop(object_id, None)

    def has_work(self) -> bool:
        """Returns whether a request may have arrived for an idle service, or a check for idle services is due."""
        return self._traffic.has_news or self._check_at_s <= self._clock.monotonic_s()

    def step(self, transaction: Transaction) -> int | None:
        """Wakes the idle services that have a request, and scales to zero the services that have had none."""
        self._traffic.has_news = False
        for service_id in list(self._traffic.requested):
            service = transaction.get(Service, service_id)
            if service is None or not service.idle_since_unix_ms:
                # Forget the request only once the service is stored as awake, because a step can be rolled back.
                self._traffic.requested.discard(service_id)
            elif transaction.has_room():
                attempt(service, _set_idle_since, transaction, service, 0)
            else:
                self._traffic.has_news = True
        now_s = self._clock.monotonic_s()
        if self._check_at_s <= now_s:
            self._check_at_s = max(self._scale_to_zero(transaction, now_s), now_s + _RECHECK_S)
        wait_s = self._check_at_s - now_s
        return None if wait_s == math.inf else transaction.now_unix_ms + math.ceil(wait_s * 1000)

    def _scale_to_zero(self, transaction: Transaction, now_s: float) -> float:
        """Scales the services without recent requests to zero, and returns the monotonic time of the next check."""
        next_s = math.inf
        reported_s = None
        for service_id, changed_s in list(self._changed_s.items()):
            if (service := transaction.get(Service, service_id)) is None:
                continue
            due_s = max(changed_s, self._traffic.last_request_s(service_id)) + service.spec.idle_after_ms / 1000
            next_s = min(next_s, due_s)
            if due_s > now_s:
                continue
            if reported_s is None:
                nodes = (node for node in ingress_nodes(transaction) if node.status.state != NODE_STATE_DOWN)
                reported_s = self._traffic.reported_until_s(nodes)
            if due_s <= reported_s and _has_settled(transaction, service) and transaction.has_room():
                attempt(service, _set_idle_since, transaction, service, transaction.now_unix_ms)
        return next_s


def _may_become_idle(service: Service) -> bool:
    """Returns whether a service may be scaled to zero: it has `idle_after`, is awake, and has a working revision."""
    if not service.spec.idle_after_ms or not desired_tasks(service) or service.pending_delete:
        return False
    if is_waiting(service):  # A waiting service may become idle too, and is woken when its wait ends.
        return has_fallback(service) and routes_to_tasks(service.previous.spec)
    return service.rollout.phase == ROLLOUT_PHASE_SUCCEEDED and not has_unfinished_update(service)


def _has_settled(transaction: Transaction, service: Service) -> bool:
    """Returns whether all of a service's tasks are serving, and the oldest has run for at least `idle_after`.

    Only then is the service scaled to zero, so that a slow start is not cut short and a crash loop is not hidden.
    """
    tasks = [task for task in transaction.find(Task, service_id=service.id) if task_states.should_run(task)]
    since_ms = min((task.running_since_unix_ms for task in tasks), default=0)
    return all(map(task_states.is_serving, tasks)) and since_ms + service.spec.idle_after_ms <= transaction.now_unix_ms


def _set_idle_since(transaction: Transaction, service: Service, unix_ms: int) -> None:
    edited = copy_of(service)
    edited.idle_since_unix_ms = unix_ms
    # Drop to `min` replicas, so that a single request does not wake as many replicas as the last peak had.
    if unix_ms and service.spec.HasField("autoscale"):
        set_autoscaled(edited, service.spec.autoscale.min_replicas, "it is idle")
        edited.autoscale.short_since_unix_ms = 0
    transaction.stage(edited)
