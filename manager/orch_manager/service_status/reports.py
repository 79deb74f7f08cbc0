"""Builds the reports of one wait from the store, and decides when the wait has an outcome."""

from collections.abc import Callable, Iterable, Sequence
from functools import cache
from typing import Final, NamedTuple

from orch_manager.service_status.drains import DrainGoal, leaving_tasks
from orch_manager.service_status.goals import Goal, Observed, RebalanceGoal, ScaleGoal
from orch_manager.service_status.states import (
    FAILED,
    PAUSED,
    ROLLED_BACK,
    STALLED,
    STUCK,
    SUCCESSFUL,
    UNPLACED,
    WORKING,
)
from orch_manager.service_status.task_progress import short_name
from orch_manager.state.pods import pod_services
from orch_manager.state.queries import name_of
from orch_manager.store.changes import Event
from orch_manager.store.tables import StoreReader
from orch_model.images.image_mounts import all_images
from orch_model.services.availability import serving_dependencies, unavailable_reason, with_dependency
from orch_model.services.task_counts import down_nodes, is_stopping, should_run
from orch_model.templates.placeholders import slot_name
from orch_proto.control_pb2 import ServiceStatus, ServiceStatusReport, ServiceStatusRequest
from orch_proto.objects_pb2 import Node, Service, Task
from orch_proto.types_pb2 import TASK_STATE_PREPARING, TASK_STATE_RUNNING

#: How long a wait stays stuck before it ends. This gives a node time to return, or a stopping task time to free its
#: resources.
SETTLE_MS: Final = 3000
#: How long a report stays valid at most, if nothing changes and no known deadline passes.
_LONGEST_REVIEW_MS: Final = 10_000
#: A service shows only one image download, so a sample of its nodes is enough.
_PREPARING_NODES: Final = 16


class _UnconfirmedStop(NamedTuple):
    node_name: str
    task_name: str
    fails_the_wait: bool


class Reporter:
    """Reports on the services that one client waits for.

    It remembers the crashes and unconfirmed stops that it has seen, because their tasks may be deleted before the wait
    ends.

    Args:
        reader: the cluster's state, which is read again for each report.
        request: the change that the client waits for.
        now_ms: the current time.
        may_see: returns whether the client may read an object. Other objects are treated as if they did not exist.
    """

    def __init__(
        self, reader: StoreReader, request: ServiceStatusRequest, now_ms: int, may_see: Callable[[Service | Task], bool]
    ) -> None:
        self._reader = reader
        self._may_see = may_see
        self._goal = self._goal_of(request, min(request.since_unix_ms, now_ms))
        #: The unconfirmed stops, by task ID.
        self._stops: dict[str, _UnconfirmedStop] = {}
        self._stuck_since_ms: int | None = None
        #: When time alone may change the latest report.
        self.review_at_ms = now_ms

    def is_affected_by(self, event: Event) -> bool:
        """Returns whether a change to a service, a task or a node may change the report."""
        item = event.new or event.old
        goal = self._goal
        if isinstance(item, Task):
            return item.service_name in goal.names or item.service_id in goal.removed or item.stack_id in goal.removed
        if isinstance(item, Service):
            return name_of(item) in goal.names or item.id in goal.removed or item.stack_id in goal.removed
        states = {node.status.state if isinstance(node, Node) else None for node in (event.old, event.new)}
        return len(states) > 1

    def report(self, now_ms: int) -> ServiceStatusReport:
        """Returns the current status of the awaited services, with the outcome if the wait is over."""
        observed = self._observe(now_ms)
        statuses = self._goal.evaluate(observed)
        by_name = {name_of(service): service for service in observed.services}
        for status in statuses:
            if service := by_name.get(status.name):
                _add_details(status, service, observed.tasks[service.id])
                if status.state in (FAILED, PAUSED, ROLLED_BACK):
                    self._name_unavailable_dependency(status, service, now_ms)
        self._record_stops(observed)
        if not is_stuck(statuses):
            self._stuck_since_ms = None
        elif self._stuck_since_ms is None:
            self._stuck_since_ms = now_ms
        self.review_at_ms = self._next_review_ms(observed, now_ms)
        report = ServiceStatusReport(services=statuses, outcome=self._outcome(statuses, now_ms))
        for stop in sorted(self._stops.values()):
            report.unconfirmed_stops.add(node_name=stop.node_name, task_name=stop.task_name)
        return report

    def _name_unavailable_dependency(self, status: ServiceStatus, service: Service, now_ms: int) -> None:
        """Adds to the reason of a failed service that one of its dependencies is down or still starting."""
        failed = self._reader.get(Task, status.failing_task_id)
        if failed is not None and not failed.status.container.started_at_unix_ms:
            return  # A task that could not start, for example without its image, has not tried to use the dependency.
        for other in self._named(serving_dependencies(service)):
            down = down_nodes(self._reader.all(Node))
            if why := unavailable_reason(other, self._reader.find(Task, service_id=other.id), down, now_ms):
                status.reason = with_dependency(status.reason, other, why)
                return

    def _goal_of(self, request: ServiceStatusRequest, since_ms: int) -> Goal:
        reader = self._reader
        if node_ids := set(request.drained_node_ids):
            on_nodes = (task for each in node_ids for task in reader.find(Task, node_id=each) if self._may_see(task))
            tasks_of = cache(lambda service_id: reader.find(Task, service_id=service_id))
            return DrainGoal(node_ids, leaving_tasks(on_nodes, tasks_of), since_ms)
        if request.moved_task_ids:
            return RebalanceGoal(request.services, since_ms, request.moved_task_ids)
        names = set(request.services)
        # The members of a pod start and stop together.
        for service in self._named(request.services):
            members = filter(self._may_see, pod_services(reader, service))
            names.update(name_of(each) for each in members if not (each.pending_delete or each.is_pending_removal))
        return ScaleGoal(names, since_ms) if request.scaling else Goal(names, since_ms, request.removed_ids)

    def _named(self, names: Iterable[str]) -> list[Service]:
        found = (each for name in set(names) for each in self._reader.find(Service, name=name) if name_of(each) == name)
        return list(filter(self._may_see, found))

    def _observe(self, now_ms: int) -> Observed:
        reader = self._reader
        services = {each.id: each for each in self._named(self._goal.names)}
        tasks: dict[str, list[Task]] = {}
        for key in self._goal.removed:
            removed = filter(None, (reader.get(Service, key), *reader.find(Service, stack_id=key)))
            services |= {each.id: each for each in removed if self._may_see(each)}
            # A task on a node that is down may outlive its service.
            for task in filter(self._may_see, (*reader.find(Task, service_id=key), *reader.find(Task, stack_id=key))):
                tasks.setdefault(task.service_id, []).append(task)
        tasks |= {key: reader.find(Task, service_id=key) for key in services}
        node_ids = {task.node_id for own in tasks.values() for task in own}
        down = down_nodes(filter(None, (reader.get(Node, key) for key in node_ids)))
        # If this manager's clock is behind the leader's, it must not wait again for what the leader has decided.
        now_ms = max([now_ms, *(each.meta.updated_at_unix_ms for each in services.values())])
        return Observed(sorted(services.values(), key=name_of), tasks, down, now_ms)

    def _record_stops(self, observed: Observed) -> None:
        """Records the tasks that were told to stop but cannot confirm it, because their nodes are down."""
        if not observed.down and not self._stops:
            return
        for task in (task for own in observed.tasks.values() for task in own):
            node = observed.down.get(task.node_id)
            if node is None or not is_stopping(task) or not self._goal.concerns(task):
                self._stops.pop(task.id, None)
                continue
            told_ms = task.meta.updated_at_unix_ms
            down_ms = node.status.since_unix_ms
            must_stop = self._goal.must_stop(task)
            is_news = max(told_ms, down_ms) >= self._goal.since_ms
            # If the cluster had already written the task off when it was told to stop, that deserves a warning, but
            # must not fail later commands.
            was_given_up = told_ms >= down_ms + task.spec.disconnect_grace_ms
            if must_stop or is_news:
                fails = must_stop and not was_given_up
                self._stops[task.id] = _UnconfirmedStop(node.description.hostname or node.id, slot_name(task), fails)

    def _outcome(self, statuses: Sequence[ServiceStatus], now_ms: int) -> ServiceStatusReport.Outcome.ValueType:
        if self._stuck_since_ms is not None and now_ms >= self._stuck_since_ms + SETTLE_MS:
            is_unplaced = any(each.state == UNPLACED for each in statuses)
            return ServiceStatusReport.OUTCOME_UNPLACEABLE if is_unplaced else ServiceStatusReport.OUTCOME_UNREACHABLE
        outcome = outcome_of(statuses)
        if outcome == ServiceStatusReport.OUTCOME_CONVERGED and any(
            stop.fails_the_wait for stop in self._stops.values()
        ):
            return ServiceStatusReport.OUTCOME_UNREACHABLE
        return outcome

    def _next_review_ms(self, observed: Observed, now_ms: int) -> int:
        """Returns when a stuck wait ends or the next monitor period does, whichever is first."""
        deadlines = [now_ms + _LONGEST_REVIEW_MS]
        if self._stuck_since_ms is not None:
            deadlines.append(self._stuck_since_ms + SETTLE_MS)
        for service in observed.services:
            period_ms = self._goal.monitor_period_ms(service)
            running = (task for task in observed.tasks[service.id] if task.status.state == TASK_STATE_RUNNING)
            deadlines += (task.running_since_unix_ms + period_ms for task in running)
        return min(deadline for deadline in deadlines if deadline > now_ms)


def outcome_of(statuses: Sequence[ServiceStatus]) -> ServiceStatusReport.Outcome.ValueType:
    """Returns the outcome of a wait if all services have reached a final state.

    There is no outcome while tasks cannot be placed or reached. `is_stuck` detects that case.
    """
    states = {status.state for status in statuses}
    if states <= SUCCESSFUL:
        return ServiceStatusReport.OUTCOME_CONVERGED
    if states & STUCK or not states <= SUCCESSFUL | STALLED:
        return ServiceStatusReport.OUTCOME_UNSPECIFIED
    return ServiceStatusReport.OUTCOME_FAILED if FAILED in states else ServiceStatusReport.OUTCOME_ROLLED_BACK


def is_stuck(statuses: Sequence[ServiceStatus]) -> bool:
    """Returns whether some tasks cannot be placed or reached, and no other service is making progress."""
    states = {status.state for status in statuses}
    return bool(states & STUCK) and states <= SUCCESSFUL | STALLED


def _add_details(status: ServiceStatus, service: Service, tasks: Sequence[Task]) -> None:
    """Adds what does not depend on the goal: the rollout's phase, the failed task's error and the awaited images."""
    status.phase = service.rollout.phase
    if status.failing_task_id:
        if failed := next((task for task in tasks if task.id == status.failing_task_id), None):
            status.error = failed.status.error
            status.failing_task_name = short_name(failed)
    elif status.state == WORKING:
        preparing = {
            task.node_id: task for task in tasks if task.status.state == TASK_STATE_PREPARING and should_run(task)
        }
        status.preparing_node_ids.extend(sorted(preparing)[:_PREPARING_NODES])
        images = (image for key in status.preparing_node_ids for image in all_images(preparing[key].spec.container))
        status.preparing_images.extend(sorted({image.image_digest or image.image for image in images}))
