"""Analyzes the error rate of a new revision, and promotes a canary that has done well.

The counts stay in the leader's memory. Only a baseline and a failure are stored. The failure action then follows.
"Error-rate analysis" in docs/reference/services.md has the rules.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from orch_manager.clock import Clock
from orch_manager.releases.promotion import promotion_time_ms, with_canary_promoted
from orch_manager.state.reconcile_errors import attempt, replay
from orch_manager.state.request_counts import AnswerHistory, Answers
from orch_manager.state.routes import ingress_nodes
from orch_manager.state.task_states import is_serving
from orch_manager.state.traffic import TrafficTable
from orch_manager.store.schema import Kind, StoreObject, copy_of
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import Transaction
from orch_model.ingress.routes_and_ports import served_routes
from orch_model.services.canary import has_canary
from orch_model.services.modes import desired_tasks, is_stopped, monitor_ms, routes_to_tasks
from orch_model.services.releases import compared_revisions, fails_requests, has_new_revision
from orch_model.services.revisions import belongs_to, has_fallback
from orch_model.services.rollout_status import needs_error_rate_analysis
from orch_proto import defaults
from orch_proto.objects_pb2 import CAUSE_FAILING_REQUESTS, NODE_STATE_DOWN, RequestFigures, Service, Task

_MARGIN: Final = defaults.ANALYSIS_MARGIN_PERCENT / 100
_RECENT_S: Final = defaults.ANALYSIS_RECENT_MS / 1000
#: The width of a confidence interval in standard deviations, which makes it about 99 %.
_DEVIATIONS: Final = 2.5


@dataclass(frozen=True, slots=True)
class Comparison:
    """The answers of the new and of the stable revision, each with its total before the new revision's first."""

    new: AnswerHistory
    stable: AnswerHistory
    new_before: Answers
    stable_before: Answers
    now_s: float
    #: The stable revision's answers according to an earlier leader.
    stored_baseline: Answers | None = None

    def failure(self) -> RequestFigures | None:
        """Returns the figures that fail the new revision, if there are any."""
        stable = self.baseline()
        if stable is None:
            return None
        for new in self._new_revision_spans():
            if _is_clearly_worse(new, stable):
                return RequestFigures(
                    requests=new.requests,
                    errors=new.errors,
                    stable_requests=stable.requests,
                    stable_errors=stable.errors,
                )
        return None

    def has_done_well(self) -> bool:
        """Returns whether the new revision is known to work. A fault that hits both revisions leaves that open."""
        whole, recent = self._new_revision_spans()
        return whole.requests >= defaults.PROMOTION_REQUESTS and max(whole.error_share, recent.error_share) <= _MARGIN

    def has_traffic(self) -> bool:
        """Returns whether either revision has had requests lately."""
        if self.stored_baseline is not None and not self.stable.periods:
            return True  # stored figures have no time, so they count as recent
        return max(self.new.last_period_s, self.stable.last_period_s) >= self.now_s - _RECENT_S

    def _new_revision_spans(self) -> tuple[Answers, Answers]:
        """Returns all its answers and the recent ones. A canary's good hours must not hide that it fails now."""
        whole = self.new.total.since(self.new_before)
        recent = self.new.since(self.now_s - _RECENT_S)
        return whole, recent if recent.requests < whole.requests else whole

    def baseline(self) -> Answers | None:
        """Returns the stable revision's worst span that ends with its last answer, or None if it has too few answers.

        When a database fails, the stable revision's good minutes before that must not count against the new revision.
        """
        starts = [self.stable_before, *(total for _, total in self.stable.periods)]
        spans = [self.stable.total.since(start) for start in starts]
        usable = [span for span in spans if span.requests >= defaults.ANALYSIS_STABLE_REQUESTS]
        return max(usable, key=lambda span: (span.error_share, span.requests), default=self.stored_baseline)


def _is_clearly_worse(new: Answers, stable: Answers) -> bool:
    if new.errors < defaults.ANALYSIS_ERRORS or new.error_share <= stable.error_share + _MARGIN:
        return False
    return _share_bound(new, -_DEVIATIONS) > _share_bound(stable, _DEVIATIONS)


def _share_bound(answers: Answers, deviations: float) -> float:
    """Returns an end of the Wilson score interval for the share of errors: the lower one for negative `deviations`."""
    square = deviations**2
    spread = deviations * math.sqrt(answers.errors * (1 - answers.error_share) + square / 4)
    return (answers.errors + square / 2 + spread) / (answers.requests + square)


@dataclass(slots=True)
class _Count:
    """Where the count for an update began. Resuming or promoting the update begins another."""

    #: The compared revisions, and the start of the update.
    update: tuple[int, int, int]
    new_before: Answers
    stable_before: Answers
    #: The monotonic time since which the update lacks only the nodes' reports.
    ended_s: float = math.inf
    #: Since when a new service has had the old service's routes, or 0.
    passed_ms: int = 0


class ErrorRateAnalyzer:
    """The control loop that fails and promotes new revisions. Reports, changes and `promote_after` wake it.

    Args:
        traffic: has the answers of each revision.
        clock: the time source.
        period_ms: returns the time between two reports of a node.
    """

    def __init__(self, traffic: TrafficTable, clock: Clock, period_ms: Callable[[], int]) -> None:
        self._traffic = traffic
        self._clock = clock
        self._period_ms = period_ms
        self._counts: dict[str, _Count] = {}
        self._dirty: set[str] = set()
        #: When each canary with `promote_after`, or new service that takes over a route, is due. None if it waits for
        #: something other than time.
        self._promotions_ms: dict[str, int | None] = {}

    def reset(self, reader: StoreReader) -> None:
        """Queues the services that have a new revision. The counts stay, because a step may only have been undone."""
        self._dirty = set(self._counts)
        replay(self.observe, reader.all(Service))

    def observe(self, kind: Kind, object_id: str, old: StoreObject | None, new: StoreObject | None) -> None:
        """Queues a service that has or had a new revision, or whose promotion depends on the changed task."""
        item = new or old
        if isinstance(item, Task) and item.service_id in self._promotions_ms:
            self._dirty.add(item.service_id)
        elif (kind is Service and object_id in self._counts) or (isinstance(new, Service) and _is_analyzed(new)):
            self._dirty.add(object_id)

    def has_work(self) -> bool:
        """Returns whether a new revision has changed or has new answers."""
        return bool(self._dirty or self._traffic.answered)

    def step(self, transaction: Transaction) -> int | None:
        """Stores failures and promotions. Returns when the next promotion is due."""
        while self._traffic.answered:
            self._dirty.add(self._traffic.answered.pop())
        for service_id, due_ms in self._promotions_ms.items():
            if due_ms is not None and due_ms <= transaction.now_unix_ms:
                self._dirty.add(service_id)
        for service_id in sorted(self._dirty):
            if not transaction.has_room():
                break
            self._dirty.remove(service_id)
            self._promotions_ms.pop(service_id, None)
            service = transaction.get(Service, service_id)
            if service is None or not _is_analyzed(service):
                self._counts.pop(service_id, None)
            else:
                attempt(service, self._evaluate, transaction, service)
        return min(filter(None, self._promotions_ms.values()), default=None)

    def awaits_reports(self, reader: StoreReader, service: Service) -> bool:
        """Returns whether an update that is otherwise complete must wait for its last requests to be evaluated."""
        if service.id not in self._counts or fails_requests(service):
            return False
        # This is read before the answers, because another thread adds reports.
        nodes = (node for node in ingress_nodes(reader) if node.status.state != NODE_STATE_DOWN)
        reported_s = self._traffic.reported_until_s(nodes)
        comparison = self._compare(reader, service)
        count = self._counts[service.id]
        count.ended_s = min(count.ended_s, comparison.now_s)
        limit_s = defaults.ANALYSIS_REPORT_PERIODS * self._period_ms() / 1000
        if not comparison.has_traffic() or comparison.now_s >= count.ended_s + limit_s:
            return False
        return reported_s < count.ended_s or comparison.failure() is not None

    def _compare(self, reader: StoreReader, service: Service) -> Comparison:
        new, stable = self._traffic.answers(service)
        # A renamed service has no stable revision, so it is compared with the service whose routes it takes over.
        if old_service := reader.get(Service, service.rollout.evaluation.old_service_id):
            latest, previous = self._traffic.answers(old_service)
            stable = previous if has_fallback(old_service) else latest
        elif service.rollout.evaluation.old_service_id:
            stable = AnswerHistory()  # the old service is gone, so its stored figures count
        update = (*compared_revisions(service), service.rollout.update.started_at_unix_ms)
        count = self._counts.get(service.id)
        if count is None or count.update != update:
            count = self._counts[service.id] = _Count(update, new.total, stable.total)
        if new.total == count.new_before:  # it may take minutes to start
            count.stable_before = stable.total
        stored = None
        if service.rollout.evaluation.baseline_requests:
            stored = Answers(service.rollout.evaluation.baseline_requests, service.rollout.evaluation.baseline_errors)
        return Comparison(new, stable, count.new_before, count.stable_before, self._clock.monotonic_s(), stored)

    def _evaluate(self, transaction: Transaction, service: Service) -> None:
        comparison = self._compare(transaction, service)
        if fails_requests(service):
            return
        figures = comparison.failure()
        baseline = comparison.baseline()
        if figures is not None:
            edited = copy_of(service)
            edited.rollout.evaluation.cause = CAUSE_FAILING_REQUESTS
            edited.rollout.evaluation.task_id = ""
            edited.rollout.evaluation.figures.CopyFrom(figures)
            transaction.stage(edited)
        elif baseline is not None and comparison.stored_baseline is None:
            edited = copy_of(service)
            # The next leader may find no stable task left to compare with.
            edited.rollout.evaluation.baseline_requests = baseline.requests
            edited.rollout.evaluation.baseline_errors = baseline.errors
            transaction.stage(edited)  # which queues it again
        elif service.rollout.evaluation.old_service_id:
            self._promotions_ms[service.id] = self._accept_if_due(transaction, service, comparison)
        elif _promotes_itself(service):
            self._promotions_ms[service.id] = self._promote_if_due(transaction, service, comparison)

    def _accept_if_due(self, transaction: Transaction, service: Service, comparison: Comparison) -> int | None:
        """Lets a new service succeed once it has had the old routes for the monitor period.

        Returns when to try again.
        """
        count = self._counts[service.id]
        now_ms = transaction.now_unix_ms
        is_pending = any(each.is_pending for each in service.routes_and_ports)
        # If the old service has stopped first, the routes pass before any task can answer.
        if is_pending or (comparison.baseline() is not None and _lacks_serving_task(transaction, service)):
            count.passed_ms = 0
            count.ended_s = math.inf
            return None
        count.passed_ms = count.passed_ms or now_ms
        if comparison.has_traffic() and comparison.baseline() is not None:
            due_ms = count.passed_ms + monitor_ms(service.spec.update)
            if now_ms < due_ms:
                return due_ms
            if self.awaits_reports(transaction, service):
                return now_ms + self._period_ms()
        edited = copy_of(service)
        edited.rollout.evaluation.old_service_id = ""
        transaction.stage(edited)
        return None

    def _promote_if_due(self, transaction: Transaction, service: Service, comparison: Comparison) -> int | None:
        """Returns when to try again, if the canary lacks only time."""
        is_routed = routes_to_tasks(service.spec) and served_routes(service)
        if is_routed and not comparison.has_done_well():
            return None
        due_ms = promotion_time_ms(service, transaction.find(Task, service_id=service.id))
        if due_ms is None or due_ms > transaction.now_unix_ms:
            return due_ms
        transaction.stage(with_canary_promoted(service, transaction.now_unix_ms))
        return None


def baseline_due_ms(service: Service, leader_since_ms: int) -> int:
    """Returns until when a new leader leaves the requests to the stable tasks, so that it has some to compare with."""
    evaluation = service.rollout.evaluation
    # An earlier leader has counted the requests of a service that is older than this one, or of the old service.
    is_inherited = evaluation.old_service_id or (
        needs_error_rate_analysis(service) and service.meta.created_at_unix_ms <= leader_since_ms
    )
    if not is_inherited or evaluation.baseline_requests:
        return 0
    return leader_since_ms + defaults.ANALYSIS_REPORT_PERIODS * defaults.HEARTBEAT_PERIOD_MS


def _lacks_serving_task(reader: StoreReader, service: Service) -> bool:
    tasks = (task for task in reader.find(Task, service_id=service.id) if belongs_to(task, service))
    return desired_tasks(service) != 0 and not any(map(is_serving, tasks))


def _is_analyzed(service: Service) -> bool:
    if is_stopped(service):
        return False
    if service.rollout.evaluation.old_service_id:
        return not service.pending_delete
    return needs_error_rate_analysis(service) or (has_new_revision(service) and _promotes_itself(service))


def _promotes_itself(service: Service) -> bool:
    return has_canary(service) and service.spec.canary.promote_after_ms > 0
