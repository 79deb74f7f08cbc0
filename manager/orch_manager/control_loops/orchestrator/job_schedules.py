"""Decides when the runs of a scheduled (cron) job start and end. `jobs.py` creates their tasks.

A run and the due time that triggered it are recorded in the same service object, so they are written atomically.
`Service.spec_version` is the number of the latest run. A change to the spec does not increase it, and therefore stops
no task.
"""

from bisect import bisect_left, bisect_right
from typing import Final

from orch_manager.control_loops.orchestrator import jobs
from orch_manager.control_loops.orchestrator.decisions import Decisions, ServiceContext
from orch_manager.releases.dependencies import start_waiting
from orch_manager.releases.revision_choice import serving_service
from orch_manager.state import task_states
from orch_manager.store.schema import copy_of
from orch_model.cron import NEVER_MS, due_times
from orch_model.job_runs import active_run, set_result, utc_minute
from orch_model.request_limits.kinds import as_duration
from orch_model.services.job_completions import SlotState, current_run
from orch_model.services.modes import is_stopped, is_suspended
from orch_model.services.revisions import has_fallback, is_waiting
from orch_model.services.rollouts import set_wait
from orch_proto import defaults
from orch_proto import objects_pb2 as objects
from orch_proto.objects_pb2 import JobRun, JobStatus, RunOutcome, Service
from orch_proto.specs_pb2 import ScheduleConfig
from orch_proto.types_pb2 import OVERLAP_QUEUE, OVERLAP_REPLACE

_MINUTE_MS: Final = 60_000


def decide(context: ServiceContext, timers: Decisions, *, is_paused: bool = False) -> Service:
    """Returns a copy of a scheduled job in which finished runs are ended and any run that is due is started.

    The job's next due time and the timeout of its current run are added to `timers`. If `is_paused` is set, because the
    cluster's schedules are paused after a restore, due times are skipped.
    """
    service = copy_of(context.service)
    now_ms = context.now_ms
    status = service.job_status
    schedule = service.spec.schedule
    running = serving_service(service) if has_fallback(service) else service
    if not status.runs and jobs.is_in_progress(running, context.tasks):
        started_ms = status.last_execution_unix_ms
        reason = "it started before the job had a schedule"
        status.runs.add(number=service.spec_version, started_at_unix_ms=started_ms, reason=reason)
    if run := active_run(service):
        _evaluate(service, run, context)
    if is_suspended(service):
        status.next_due_unix_ms = status.queued_due_unix_ms = 0
        return service
    if is_paused:
        status.queued_due_unix_ms = 0
    if status.queued_due_unix_ms and not active_run(service):
        start_run(service, now_ms, "the previous run has ended", status.queued_due_unix_ms)
        status.queued_due_unix_ms = 0
    if status.handled_until_unix_ms > now_ms + defaults.SCHEDULE_CLOCK_RESET_MS:
        # The clock was set far back. The job would otherwise not run until the clock had caught up.
        status.handled_until_unix_ms = now_ms
        status.next_due_unix_ms = _next_due_ms(schedule, now_ms)
    if not status.next_due_unix_ms:
        changed_ms = min(service.meta.updated_at_unix_ms or now_ms, now_ms)
        status.handled_until_unix_ms = max(changed_ms, status.handled_until_unix_ms)
        status.next_due_unix_ms = _next_due_ms(schedule, status.handled_until_unix_ms)
    if _after_outage(status.next_due_unix_ms, context) <= now_ms:
        if is_paused:
            _skip_due_times(service, now_ms)
        else:
            _handle_due_times(service, now_ms)
    timers.wake_at(_after_outage(status.next_due_unix_ms, context))
    if schedule.timeout_ms and active_run(service):
        timers.wake_at(_after_outage(status.last_execution_unix_ms + schedule.timeout_ms, context))
    return service


def _after_outage(at_ms: int, context: ServiceContext) -> int:
    """Returns the time at which to act on a scheduled job's deadline, which is normally the deadline itself.

    If the deadline passed well before this manager became the leader, the result is shortly after the election, so that
    the nodes have time to report their tasks first.
    """
    since_ms = context.leader_since_ms
    delay_ms = defaults.SCHEDULE_MAKE_UP_DELAY_MS
    return since_ms + delay_ms if at_ms < since_ms - delay_ms else at_ms


def start_run(service: Service, now_ms: int, reason: str, due_ms: int = 0) -> None:
    """Starts a new run of a scheduled job, ending any run in progress. `service` is modified in place."""
    status = service.job_status
    if previous := active_run(service):
        _stop(service, previous, now_ms, objects.RUN_OUTCOME_REPLACED, f"run {previous.number + 1} has started")
    if status.iteration:  # the first run keeps the `spec_version` of the deploy
        service.spec_version += 1
    status.iteration = service.spec_version
    status.last_execution_unix_ms = now_ms
    status.runs.add(number=service.spec_version, reason=reason, due_unix_ms=due_ms, started_at_unix_ms=now_ms)
    _trim(service)
    # With a stable revision to fall back on, the run uses that revision, and `wait` belongs to the new revision.
    if not has_fallback(service):
        start_waiting(service, now_ms)


def _is_run_waiting(service: Service) -> bool:
    return is_waiting(service) and not has_fallback(service)


def _evaluate(service: Service, run: JobRun, context: ServiceContext) -> None:
    """Ends a scheduled job's current run if its tasks are done, it has timed out, or the job was suspended."""
    slots = current_run(service, context.tasks)
    now_ms = context.now_ms
    is_working = any(slot.state is SlotState.ACTIVE for slot in slots.values()) or any(jobs.due_slots(context, slots))
    timeout_ms = service.spec.schedule.timeout_ms
    if is_suspended(service):
        reason = "the job was stopped" if is_stopped(service) else "the job was scaled to 0"
        _stop(service, run, now_ms, objects.RUN_OUTCOME_REPLACED, reason)
    elif not is_working and not _is_run_waiting(service):
        set_result(run, slots.values())
        _end(service, run, now_ms)
        if slots and all(task_states.is_terminal(slot.task) for slot in slots.values()):
            ended_ms = max(slot.task.status.timestamp_unix_ms for slot in slots.values())
            # The tasks may have ended while there was no leader, and the time since then is not part of the run.
            run.duration_ms = max(0, run.duration_ms - max(0, now_ms - ended_ms))
    elif timeout_ms and now_ms >= _after_outage(service.job_status.last_execution_unix_ms + timeout_ms, context):
        reason = f"its limit is {as_duration(timeout_ms)}"
        if _is_run_waiting(service):
            reason += f", and it {service.rollout.wait.message}"
        _stop(service, run, now_ms, objects.RUN_OUTCOME_TIMED_OUT, reason)


def _stop(service: Service, run: JobRun, now_ms: int, outcome: RunOutcome.ValueType, reason: str) -> None:
    run.outcome = outcome
    run.reason = reason
    _end(service, run, now_ms)


def _end(service: Service, run: JobRun, now_ms: int) -> None:
    status = service.job_status
    run.duration_ms = max(0, now_ms - status.last_execution_unix_ms)
    if _is_run_waiting(service):
        set_wait(service, None)
    if run.outcome != objects.RUN_OUTCOME_SUCCEEDED:
        status.trouble.CopyFrom(run)
        status.trouble_iteration = run.number
        return
    status.last_success_unix_ms = now_ms
    if run.number > status.trouble_iteration:
        status.ClearField("trouble")


def _skip_due_times(service: Service, now_ms: int) -> None:
    status = service.job_status
    schedule = service.spec.schedule
    last_ms = _last_due_ms(schedule, status.next_due_unix_ms, now_ms)
    reason = "schedules were paused until `orch backup resume`"
    _record_skipped(service, objects.RUN_OUTCOME_SKIPPED, status.next_due_unix_ms, last_ms, reason)
    status.handled_until_unix_ms = last_ms
    status.next_due_unix_ms = _next_due_ms(schedule, now_ms)


def _handle_due_times(service: Service, now_ms: int) -> None:
    """Handles the due times of a scheduled job that have passed.

    The latest due time starts a run, or is queued or skipped as the overlap policy says. Any earlier due times are
    recorded as missed.
    """
    status = service.job_status
    schedule = service.spec.schedule
    first_ms = status.next_due_unix_ms
    due_ms = _last_due_ms(schedule, first_ms, now_ms)
    is_new = _mark_covered(status, status.handled_until_unix_ms if due_ms == first_ms else due_ms - 1, due_ms)
    status.handled_until_unix_ms = due_ms
    status.next_due_unix_ms = _next_due_ms(schedule, now_ms)
    if due_ms > first_ms:
        last_ms = _last_due_ms(schedule, first_ms, due_ms - 1)
        reason = "the cluster had no leader, or its clock jumped"
        status.trouble.CopyFrom(_record_skipped(service, objects.RUN_OUTCOME_MISSED, first_ms, last_ms, reason))
    previous = active_run(service)
    if not is_new:
        reason = "that time had already passed when the clock was set back"
        status.trouble.CopyFrom(_record_skipped(service, objects.RUN_OUTCOME_SKIPPED, due_ms, due_ms, reason))
    elif previous is None or schedule.overlap == OVERLAP_REPLACE:
        reason = "it is due" if now_ms < due_ms + _MINUTE_MS else f"it makes up for {utc_minute(due_ms)}"
        start_run(service, now_ms, reason, due_ms)
    elif schedule.overlap == OVERLAP_QUEUE and not status.queued_due_unix_ms:
        status.queued_due_unix_ms = due_ms
    else:
        _record_skipped(service, objects.RUN_OUTCOME_SKIPPED, due_ms, due_ms, f"run {previous.number} had not ended")
    if due_ms > first_ms:
        # The success of the catch-up run must not clear the report of the missed runs.
        status.trouble_iteration = service.spec_version


def _mark_covered(status: JobStatus, after_ms: int, due_ms: int) -> bool:
    """Records that the schedule has covered the time from `after_ms` to `due_ms`.

    Returns False if `due_ms` was already covered, which happens when the clock is set back and must not repeat a run.
    The covered spans are stored as one sorted list: start, end, start, end.
    """
    bounds = list(status.used_spans_unix_ms)
    is_new = bisect_left(bounds, due_ms) % 2 == 0  # an odd position is inside a span
    low, high = bisect_left(bounds, after_ms), bisect_right(bounds, due_ms)
    # Merge the new span with the spans that it overlaps. Its start and end are only needed where they lie outside every
    # existing span.
    bounds[low:high] = [at_ms for at_ms, position in ((after_ms, low), (due_ms, high)) if position % 2 == 0]
    # There are too many spans, so merge the two closest. Dropping a span would forget times that were covered.
    if len(bounds) > 2 * defaults.SCHEDULE_USED_SPANS:
        gap = min(range(1, len(bounds) - 1, 2), key=lambda end: bounds[end + 1] - bounds[end])
        del bounds[gap : gap + 2]
    status.used_spans_unix_ms[:] = bounds
    return is_new


def _record_skipped(
    service: Service, outcome: RunOutcome.ValueType, first_ms: int, last_ms: int, reason: str
) -> JobRun:
    """Adds skipped or missed due times to a job's run history, and returns the history entry.

    Consecutive due times with the same outcome and reason share one entry.
    """
    runs = service.job_status.runs
    if not runs or (runs[-1].outcome, runs[-1].reason) != (outcome, reason):
        runs.add(outcome=outcome, reason=reason, due_unix_ms=first_ms)
        _trim(service)
    runs[-1].last_due_unix_ms = last_ms
    return runs[-1]


def _trim(service: Service) -> None:
    runs = service.job_status.runs
    if len(runs) > defaults.JOB_RUN_HISTORY:
        # Skipped due times must not push the run in progress out of the history.
        del runs[1 if runs[0].outcome == objects.RUN_OUTCOME_RUNNING else 0]


def _next_due_ms(schedule: ScheduleConfig, after_ms: int) -> int:
    return next(due_times(schedule, after_ms), NEVER_MS)


def _last_due_ms(schedule: ScheduleConfig, first_ms: int, until_ms: int) -> int:
    """Returns the schedule's latest due time between `first_ms` and `until_ms`, inclusive.

    It uses a binary search, so a gap of a year costs about 20 look-ups.
    """
    minutes = range(first_ms, until_ms + 1, _MINUTE_MS)
    return minutes[bisect_right(minutes, until_ms, key=lambda at_ms: _next_due_ms(schedule, at_ms))]
