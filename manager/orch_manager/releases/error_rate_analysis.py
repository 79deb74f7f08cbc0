"""Error-rate analysis: compares how a new revision and the stable revision answer requests.

`Comparison` is the rule, and does no I/O. `ErrorRateAnalyzer` applies the rule on the leader: it fails a rollout, keeps
an undecided rollout from completing, and promotes a canary that has done well. The counts stay in the leader's memory,
and only the stable revision's baseline and the result are stored. See docs/decisions/0118-good-answers.md.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass
from itertools import accumulate
from typing import Final

from orch_manager.clock import Clock
from orch_manager.releases.promotion import promotion_time_ms, with_canary_promoted
from orch_manager.state.reconcile_errors import attempt, replay
from orch_manager.state.request_counts import AnswerHistory, Tally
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
from orch_proto.types_pb2 import FAILURE_ACTION_CONTINUE

_MARGIN: Final = defaults.ANALYSIS_MARGIN_PERCENT / 100
_UNANSWERED_MARGIN: Final = defaults.ANALYSIS_UNANSWERED_MARGIN_PERCENT / 100
_RECENT_S: Final = defaults.ANALYSIS_RECENT_MS / 1000
#: A report says something about a new task only if the task had been serving for this long.
_FIRST_REQUEST_MS: Final = 1000
#: A difference between two revisions counts if the probability that it arises by chance is below this.
_CHANCE: Final = 0.01
#: The width of a confidence interval in standard deviations, which corresponds to `_CHANCE`.
_DEVIATIONS: Final = 2.5


@dataclass(frozen=True, slots=True)
class Comparison:
    """Compares the requests to a new revision with the requests to the stable revision."""

    new: AnswerHistory
    #: The new revision's total when this update began or was resumed. Those earlier requests do not count.
    new_before: Tally
    #: The stable revision's requests (see `worst_span`), and how many requests it usually keeps waiting.
    stable: Tally
    long_polls: int
    now_s: float

    def failure(self) -> RequestFigures | None:
        """Returns the figures that fail the new revision, or None if it has not clearly done worse."""
        if not self.stable.requests:
            return None
        whole, recent = self._tallies(self.new.overdue)
        if whole.unanswered >= defaults.ANALYSIS_QUIET_FAILURES - 1:
            # Once requests have gone unanswered, there is no need to wait for the next clients to give up as well.
            whole, recent = self._tallies(self.new.waiting)
        for new in (whole, recent):
            has_errors = _is_clearly_higher(new.errors, new, self.stable.errors, self.stable, _MARGIN)
            hangs = _is_clearly_higher(new.failed, new, self.stable.failed, self.stable, _UNANSWERED_MARGIN)
            if has_errors or hangs:
                return self._figures(new)
        # A quiet site has too few requests for those statistics. There it is enough that the new revision has never
        # worked, and that the stable revision would hardly have failed so many requests in a row.
        has_never_worked = not whole.good and whole.failed >= defaults.ANALYSIS_QUIET_FAILURES and _mostly_fails(whole)
        if has_never_worked and self._has_warmed_up() and self.stable.failed_share**whole.failed < _CHANCE:
            return self._figures(whole)
        return None

    def is_undecided(self) -> bool:
        """Returns whether it is worth waiting for more requests, because the new revision looks worse so far."""
        new, _ = self._tallies(self.new.waiting)
        return self.stable.requests > 0 and self._looks_worse(new)

    def doubt(self) -> RequestFigures | None:
        """Returns the figures to warn about if the rollout succeeds now, or None if they look fine."""
        new, _ = self._tallies(self.new.waiting if self.is_undecided() else self.new.overdue)
        return self._figures(new) if self._looks_worse(new) or _mostly_fails(new) else None

    def has_done_well(self) -> bool:
        """Returns whether the new revision is known to work. Errors count even if the stable revision has them too."""
        whole, recent = self._tallies(self.new.waiting)
        has_trouble = any(new.error_share > _MARGIN or self._looks_worse(new) for new in (whole, recent))
        return whole.good >= defaults.PROMOTION_REQUESTS and not has_trouble

    def _tallies(self, open_requests: int) -> tuple[Tally, Tally]:
        """Returns all the new revision's requests and the recent ones, so that a long good record hides no new fault.

        `open_requests` count as unanswered, minus the number of long polls that the stable revision usually has open.
        """
        whole = self.new.total - self.new_before
        recent = min(whole, self.new.since(self.now_s - _RECENT_S), key=lambda tally: tally.requests)
        count = max(0, open_requests - self.long_polls)
        unanswered = Tally(requests=count, unanswered=count)
        return whole + unanswered, recent + unanswered

    def _has_warmed_up(self) -> bool:
        """Returns whether the new revision has had time to start. Many servers answer 503 for their first seconds."""
        return self.now_s >= self.new.periods[0].began_s + defaults.ANALYSIS_WARM_UP_MS / 1000

    def _looks_worse(self, new: Tally) -> bool:
        """Returns whether the new revision has failed a larger share of its requests, even if only by chance."""
        has_more_errors = new.error_share > self.stable.error_share + _MARGIN
        return has_more_errors or new.failed_share > self.stable.failed_share + _UNANSWERED_MARGIN / 2

    def _figures(self, new: Tally) -> RequestFigures:
        return RequestFigures(
            requests=new.requests,
            errors=new.errors,
            unanswered=new.unanswered,
            stable_requests=self.stable.requests,
            stable_errors=self.stable.errors,
            stable_unanswered=self.stable.unanswered,
        )


def worst_span(stable: AnswerHistory, before: Tally) -> Tally:
    """Returns the baseline for a comparison: the stable revision's worst span of time that ends with its last request.

    Its tasks may be gone by now. The worst span is used so that, when a database fails, the good minutes before the
    fault do not count against the new revision. `before` is the stable total when the new revision began to serve.
    """
    spans = [stable.total - before, *accumulate(period.tally for period in reversed(stable.periods))]
    usable = [span for span in spans if span.requests >= defaults.ANALYSIS_STABLE_REQUESTS]
    return max(usable, key=lambda span: (span.failed_share, span.requests), default=spans[-1])


def _mostly_fails(tally: Tally) -> bool:
    return 2 * tally.failed > tally.requests


def _is_clearly_higher(count: int, new: Tally, stable_count: int, stable: Tally, margin: float) -> bool:
    """Returns whether `count` is a larger share of `new` than `stable_count` is of `stable`, and not by chance."""
    if count < defaults.ANALYSIS_ERRORS or count / new.requests <= stable_count / stable.requests + margin:
        return False
    return _share_bound(count, new.requests, -_DEVIATIONS) > _share_bound(stable_count, stable.requests, _DEVIATIONS)


def _share_bound(count: int, requests: int, deviations: float) -> float:
    """Returns an end of the Wilson score interval for a share of requests: the lower one for negative `deviations`."""
    square = deviations**2
    spread = deviations * math.sqrt(count * (1 - count / requests) + square / 4)
    return (count + square / 2 + spread) / (requests + square)


@dataclass(slots=True)
class _Count:
    """The totals from which an update's requests are counted. Resuming or promoting the update starts a new count."""

    #: The compared revisions, and the start of the update.
    update: tuple[int, int, int]
    new_before: Tally
    stable_before: Tally
    #: The monotonic time since which the update has been complete, except for the analysis of its requests.
    ended_s: float = math.inf
    #: The monotonic time since which the requests have left the update undecided without a break.
    undecided_s: float = math.inf
    #: When the old service's routes passed to the new service, in Unix milliseconds, or 0.
    passed_ms: int = 0

    def awaits_decision(self, comparison: Comparison) -> bool:
        """Returns whether the update is undecided, and has not been for so long that it must continue regardless."""
        if not comparison.is_undecided():
            self.undecided_s = math.inf
            return False
        self.undecided_s = min(self.undecided_s, comparison.now_s)
        return comparison.now_s < self.undecided_s + defaults.ANALYSIS_UNDECIDED_MS / 1000


class ErrorRateAnalyzer:
    """The control loop that fails and promotes new revisions. It runs after a report, after a change, and on timers.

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
        """Queues the services that have a new revision. The counts are kept, because a failed write also resets."""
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

    def first_batch_age_ms(self, reader: StoreReader, service: Service) -> int:
        """Returns how long a new task must have served before its requests allow the update to continue.

        The stable tasks stay until then, so a revision that does not answer replaces none of them. The result is 0 as
        soon as the new revision has answered well, and for a service without traffic.
        """
        can_stop = service.spec.update.failure_action != FAILURE_ACTION_CONTINUE and not has_canary(service)
        if service.id not in self._counts or not can_stop or not self._has_traffic(reader, service):
            return 0
        reported_s = self._reported_until_s(reader)
        comparison = self._compare(reader, service)
        has_failed = comparison.failure() is not None
        if has_failed and not fails_requests(service):
            self._dirty.add(service.id)  # The warm-up has ended, and no further report need come.
        if has_failed or self._counts[service.id].awaits_decision(comparison):
            return defaults.ANALYSIS_UNDECIDED_MS
        if (comparison.new.total - comparison.new_before).good:
            return 0
        unreported_ms = (comparison.now_s - reported_s) * 1000 + _FIRST_REQUEST_MS
        return round(min(unreported_ms, defaults.ANALYSIS_REPORT_PERIODS * self._period_ms()))

    def awaits_reports(self, transaction: Transaction, service: Service) -> bool:
        """Returns whether an update that is otherwise complete must wait for more reports about its requests.

        It waits for one more report of each ingress node if it has traffic, and longer while it is undecided. If the
        wait ends in doubt, this stores the figures for the deploy's warning, and the update completes in the next step.
        """
        if service.id not in self._counts or fails_requests(service):
            return False
        reported_s = self._reported_until_s(transaction)
        comparison = self._compare(transaction, service)
        count = self._counts[service.id]
        count.ended_s = min(count.ended_s, comparison.now_s)
        waited_ms = (comparison.now_s - count.ended_s) * 1000
        lacks_report = reported_s < count.ended_s and self._has_traffic(transaction, service)
        if lacks_report and waited_ms < defaults.ANALYSIS_REPORT_PERIODS * self._period_ms():
            return True
        if comparison.failure() is not None:
            self._dirty.add(service.id)
            return True
        if count.awaits_decision(comparison) and waited_ms < defaults.ANALYSIS_UNDECIDED_MS:
            return True
        doubt = comparison.doubt()
        if doubt is None or service.rollout.evaluation.HasField("doubt"):
            return False
        if transaction.can_stage(Service, service.id):
            edited = copy_of(service)
            edited.rollout.evaluation.doubt.CopyFrom(doubt)
            transaction.stage(edited)
        return True

    def _reported_until_s(self, reader: StoreReader) -> float:
        """Returns the monotonic time up to which all ingress nodes that are up have reported their requests.

        Call it before reading the answers, because another thread adds reports.
        """
        nodes = (node for node in ingress_nodes(reader) if node.status.state != NODE_STATE_DOWN)
        return self._traffic.reported_until_s(nodes)

    def _has_traffic(self, reader: StoreReader, service: Service) -> bool:
        """Returns whether either of the compared revisions has had requests lately."""
        new, stable = self._histories(reader, service)
        if service.rollout.evaluation.baseline_requests and not stable.periods:
            return True  # An earlier leader has stored these figures, and it is not known how old they are.
        return max(new.last_period_s, stable.last_period_s) >= self._clock.monotonic_s() - _RECENT_S

    def _histories(self, reader: StoreReader, service: Service) -> tuple[AnswerHistory, AnswerHistory]:
        new, stable = self._traffic.answers(service)
        # A renamed service has no stable revision, so it is compared with the service whose routes it takes over.
        if old_service := reader.get(Service, service.rollout.evaluation.old_service_id):
            latest, previous = self._traffic.answers(old_service)
            stable = previous if has_fallback(old_service) else latest
        elif service.rollout.evaluation.old_service_id:
            stable = AnswerHistory()  # the old service is gone, so its stored figures count
        return new, stable

    def _compare(self, reader: StoreReader, service: Service) -> Comparison:
        new, stable = self._histories(reader, service)
        update = (*compared_revisions(service), service.rollout.update.started_at_unix_ms)
        count = self._counts.get(service.id)
        if count is None or count.update != update:
            count = self._counts[service.id] = _Count(update, new.total, stable.total)
        if new.total == count.new_before:  # the new revision may take minutes to start
            count.stable_before = stable.total
        baseline, long_polls = worst_span(stable, count.stable_before), stable.long_polls
        stored = service.rollout.evaluation
        # A new leader has seen few requests to the stable revision or none, because its tasks may be gone already.
        if baseline.requests < min(stored.baseline_requests, defaults.ANALYSIS_STABLE_REQUESTS):
            baseline = Tally(
                stored.baseline_requests, errors=stored.baseline_errors, unanswered=stored.baseline_unanswered
            )
        long_polls = max(long_polls, stored.baseline_long_polls)
        return Comparison(new, count.new_before, baseline, long_polls, self._clock.monotonic_s())

    def _evaluate(self, transaction: Transaction, service: Service) -> None:
        comparison = self._compare(transaction, service)
        if fails_requests(service):
            return
        figures = comparison.failure()
        if figures is not None:
            edited = copy_of(service)
            edited.rollout.evaluation.cause = CAUSE_FAILING_REQUESTS
            edited.rollout.evaluation.task_id = ""
            edited.rollout.evaluation.ClearField("doubt")
            edited.rollout.evaluation.figures.CopyFrom(figures)
            transaction.stage(edited)
        elif _improves_stored_baseline(comparison, service):
            edited = copy_of(service)
            edited.rollout.evaluation.baseline_requests = comparison.stable.requests
            edited.rollout.evaluation.baseline_errors = comparison.stable.errors
            edited.rollout.evaluation.baseline_unanswered = comparison.stable.unanswered
            edited.rollout.evaluation.baseline_long_polls = comparison.long_polls
            transaction.stage(edited)  # This queues the service again.
        elif service.rollout.evaluation.old_service_id:
            self._promotions_ms[service.id] = self._accept_if_due(transaction, service, comparison)
        elif _promotes_itself(service):
            self._promotions_ms[service.id] = self._promote_if_due(transaction, service, comparison)

    def _accept_if_due(self, transaction: Transaction, service: Service, comparison: Comparison) -> int | None:
        """Lets a new service succeed once it has served an old service's routes for the monitor period.

        Returns when to try again, or None if the service has been accepted or waits for something other than time.
        """
        count = self._counts[service.id]
        now_ms = transaction.now_unix_ms
        is_pending = any(each.is_pending for each in service.routes_and_ports)
        # If the old service has stopped first, the routes pass before any task can answer.
        if is_pending or (comparison.stable.requests and _lacks_serving_task(transaction, service)):
            count.passed_ms = 0
            count.ended_s = math.inf
            return None
        count.passed_ms = count.passed_ms or now_ms
        if comparison.stable.requests and self._has_traffic(transaction, service):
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
        """Promotes a canary that has done well for `promote_after`. If it only needs more time, returns when."""
        is_routed = routes_to_tasks(service.spec) and served_routes(service)
        if is_routed and not comparison.has_done_well():
            return None
        due_ms = promotion_time_ms(service, transaction.find(Task, service_id=service.id))
        if due_ms is None or due_ms > transaction.now_unix_ms:
            return due_ms
        transaction.stage(with_canary_promoted(service, transaction.now_unix_ms))
        return None


def baseline_due_ms(service: Service, leader_since_ms: int) -> int:
    """Returns until when a new leader delays a rollout to measure the stable revision's error rate, or 0."""
    evaluation = service.rollout.evaluation
    # The counts of a service that is older than this leader's term were lost with the previous leader.
    is_inherited = evaluation.old_service_id or (
        needs_error_rate_analysis(service) and service.meta.created_at_unix_ms <= leader_since_ms
    )
    if not is_inherited or evaluation.baseline_requests:
        return 0
    return leader_since_ms + defaults.ANALYSIS_REPORT_PERIODS * defaults.HEARTBEAT_PERIOD_MS


def _improves_stored_baseline(comparison: Comparison, service: Service) -> bool:
    """Returns whether to store the baseline for the next leader, which is done only until it has enough requests."""
    stored = service.rollout.evaluation.baseline_requests
    return stored < min(comparison.stable.requests, defaults.ANALYSIS_STABLE_REQUESTS)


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
