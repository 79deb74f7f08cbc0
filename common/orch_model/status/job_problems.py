"""Finds the scheduled jobs whose runs fail, are missed or are blocked."""

from shlex import quote

from orch_model.job_runs import active_run, describe_run
from orch_model.services.modes import is_suspended
from orch_model.status.service_wording import Finding
from orch_model.status.snapshot import Snapshot
from orch_proto import defaults
from orch_proto.objects_pb2 import (
    RUN_OUTCOME_RUNNING,
    RUN_OUTCOME_SKIPPED,
    RUN_OUTCOME_SUCCEEDED,
    JobRun,
    Service,
)


def run_finding(snapshot: Snapshot, service: Service) -> Finding | None:
    """Returns a finding if a scheduled job has a failed or missed run, or skips runs behind a run that hangs.

    A failed or missed run is reported until a later run has succeeded. The result is None if all is well.
    """
    if is_suspended(service):  # Any advice would run the suspended job, perhaps in the middle of a restore.
        return None
    status = service.job_status
    name = quote(service.spec.annotations.name)
    command = f"orch job history {name}"
    if run := _blocked_run(snapshot, service):
        advice = f"If it hangs, replace it with `orch service restart {name}`, and give the schedule a timeout."
        return Finding("run", "skips runs", describe_run(run), advice, command, since_unix_ms=run.due_unix_ms)
    run = status.trouble if status.HasField("trouble") else _recent_trouble(snapshot, service)
    if run is None:
        return None
    advice = f"This clears when another run succeeds. `orch job run {name}` starts one now."
    return Finding(
        "run",
        "has a failed run" if run.number else "has missed a run",
        describe_run(run),
        advice if status.HasField("trouble") else "A later run has succeeded.",
        command,
        task=snapshot.tasks.get(run.task_id),
        since_unix_ms=(run.started_at_unix_ms + run.duration_ms) or run.due_unix_ms,
    )


def _blocked_run(snapshot: Snapshot, service: Service) -> JobRun | None:
    """Returns a scheduled run that was skipped some time ago because the active run has still not ended, or None."""
    active = active_run(service)
    if active is None:
        return None
    for run in service.job_status.runs:
        is_blocked = run.outcome == RUN_OUTCOME_SKIPPED and run.due_unix_ms > active.started_at_unix_ms
        if is_blocked and snapshot.now_unix_ms >= run.due_unix_ms + defaults.STATUS_STARTING_MS:
            return run
    return None


def _recent_trouble(snapshot: Snapshot, service: Service) -> JobRun | None:
    """Returns a job's recent failed or missed run even though a later run has succeeded, or None.

    Without this, a success that follows quickly would clear the problem before anyone had been notified.
    `Snapshot.run_trouble_lasts_ms` sets how long the run stays visible.
    """
    if not snapshot.run_trouble_lasts_ms:
        return None
    for run in reversed(service.job_status.runs):
        if run.outcome not in (RUN_OUTCOME_RUNNING, RUN_OUTCOME_SUCCEEDED, RUN_OUTCOME_SKIPPED):
            return run
        if run.number and abs(snapshot.now_unix_ms - run.started_at_unix_ms) >= snapshot.run_trouble_lasts_ms:
            break
    return None
