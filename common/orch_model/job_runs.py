"""Determines which run of a job is in progress and how each run ended, and describes runs for display.

A run is one execution of a job, with all its tasks.
"""

import time
from collections.abc import Iterable, Sequence
from typing import Final

from orch_model.enums import enum_word
from orch_model.events import failure_text
from orch_model.services.job_completions import JobSlot, SlotState, current_run
from orch_model.services.modes import desired_tasks, is_scheduled, is_stopped, is_suspended
from orch_proto import objects_pb2 as objects
from orch_proto.objects_pb2 import JobRun, RunOutcome, Service, Task
from orch_proto.types_pb2 import TASK_STATE_COMPLETE, TASK_STATE_FAILED, TASK_STATE_REJECTED

#: The maximum length of a run's failure reason. The text comes from a node, and the service stores it for each run.
_REASON_LENGTH: Final = 300


def active_run(service: Service) -> JobRun | None:
    """Returns the run of a scheduled job that is in progress, or None."""
    return next((run for run in service.job_status.runs if run.outcome == objects.RUN_OUTCOME_RUNNING), None)


def is_between_runs(service: Service) -> bool:
    """Returns whether a service is a scheduled job with no run in progress, and so should have no tasks."""
    return is_scheduled(service) and active_run(service) is None


def set_result(run: JobRun, slots: Iterable[JobSlot]) -> None:
    """Sets the outcome, reason, task ID and exit code of a finished job run from the states of its slots.

    The run has succeeded only if all slots have completed. Otherwise the earliest slot that did not complete supplies
    the details.
    """
    slots = sorted(slots, key=lambda slot: slot.task.status.timestamp_unix_ms)
    failed = [slot for slot in slots if slot.state is not SlotState.COMPLETED]
    if not slots:
        run.outcome, run.reason = objects.RUN_OUTCOME_FAILED, "no node is eligible"
        return
    deciding = failed[0] if failed else slots[-1]
    # An attempt that was stopped, or has not run yet, does not show what went wrong, so prefer one that ended on its
    # own.
    ended = [attempt for attempt in deciding.attempts if _has_ended_itself(attempt)]
    task = ended[-1] if ended else deciding.attempts[-1]
    run.outcome = objects.RUN_OUTCOME_FAILED if failed else objects.RUN_OUTCOME_SUCCEEDED
    run.task_id = task.id
    run.reason = failure_text(task)[:_REASON_LENGTH] if failed else ""
    if failed and len(slots) > 1:
        run.reason = f"{len(failed)} of {len(slots)} tasks failed: {run.reason}"
    if task.status.container.finished_at_unix_ms or not failed:  # A container that never exited has no exit code.
        run.exit_code = task.status.container.exit_code


def _has_ended_itself(task: Task) -> bool:
    return task.status.state in (TASK_STATE_COMPLETE, TASK_STATE_FAILED, TASK_STATE_REJECTED)


def job_runs(service: Service, tasks: Sequence[Task]) -> list[JobRun]:
    """Returns the known runs of a job, oldest first.

    A scheduled job stores its runs. For any other job, the runs are derived from its tasks.
    """
    if is_scheduled(service):
        return list(service.job_status.runs)
    runs = []
    for number in sorted({service.spec_version, *(task.spec_version for task in tasks)}):
        own = [task for task in tasks if task.spec_version == number]
        is_current = number == service.spec_version
        slots = current_run(Service(spec_version=number), own).values()
        started_ms = min((task.meta.created_at_unix_ms for task in own), default=0)
        run = JobRun(
            number=number, started_at_unix_ms=started_ms, reason=service.rollout.wait.message if is_current else ""
        )
        is_failing = service.rollout.phase == objects.ROLLOUT_PHASE_FAILED
        is_over = service.rollout.phase == objects.ROLLOUT_PHASE_SUCCEEDED or (is_failing and not _is_working(slots))
        if slots and (is_over or not is_current):
            set_result(run, slots)
            run.duration_ms = max(0, max(task.status.timestamp_unix_ms for task in own) - started_ms)
            all_slots_ended = all(any(map(_has_ended_itself, slot.attempts)) for slot in slots)
            if not all_slots_ended and not is_current:
                run.outcome, run.reason = objects.RUN_OUTCOME_REPLACED, "a new run has started"
        if slots or (is_current and desired_tasks(service) != 0):
            runs.append(run)
    return runs


def _is_working(slots: Iterable[JobSlot]) -> bool:
    """Returns whether any slot of a job is still running or due to retry, and has restarted at most once.

    A slot with more restarts counts as failing persistently.
    """
    return any(slot.state in (SlotState.ACTIVE, SlotState.RETRY) and slot.task.restart_count <= 1 for slot in slots)


def outcome_word(run: JobRun) -> str:
    """Returns the outcome of a job run for display, such as "succeeded" or "timed out"."""
    return enum_word(RunOutcome, run.outcome).replace("_", " ")


def describe_run(run: JobRun) -> str:
    """Describes a job run in a sentence such as "run 4 failed: exit code 1"."""
    if run.number:
        verbs = {objects.RUN_OUTCOME_RUNNING: "is running", objects.RUN_OUTCOME_REPLACED: "was replaced"}
        sentence = f"run {run.number} {verbs.get(run.outcome, outcome_word(run))}"
        return f"{sentence}: {run.reason}" if run.reason else sentence
    # Runs that never started have no number, and one record can cover several of them.
    first, last = utc_minute(run.due_unix_ms), utc_minute(run.last_due_unix_ms)
    subject = f"run of {first} was" if first == last else f"runs from {first} to {last} were"
    return f"{subject} {outcome_word(run)}: {run.reason}"


def next_run(service: Service) -> str:
    """Returns when a scheduled job is next due, as text in UTC, or else a word such as "queued" or "suspended"."""
    status = service.job_status
    if status.queued_due_unix_ms:
        return "queued"
    if status.next_due_unix_ms:
        return utc_minute(status.next_due_unix_ms)
    if is_stopped(service):
        return "stopped"
    return "suspended" if is_suspended(service) else "scheduled"


def describe_schedule(service: Service) -> str:
    """Returns a phrase that says when a scheduled job runs next, such as "next run is queued" or "suspended"."""
    status = service.job_status
    if status.queued_due_unix_ms:
        return "next run is queued"
    if status.next_due_unix_ms:
        return f"next run at {next_run(service)}"
    return next_run(service)


def describe_cron(service: Service) -> str:
    """Returns a job's cron expression with its time zone, or an empty string if it has no schedule."""
    schedule = service.spec.schedule
    return f"{schedule.cron} ({schedule.time_zone or 'UTC'})" if is_scheduled(service) else ""


def utc_minute(unix_ms: int) -> str:
    """Formats a Unix time in milliseconds to the minute, such as ``2027-03-28 01:00 UTC``."""
    return time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(unix_ms // 1000))
