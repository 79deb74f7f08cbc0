"""How a deploy evaluates a job."""

import pytest

from orch_manager.service_status.rollout_progress import evaluate_with_rollout
from orch_manager.state import task_states
from orch_model.services.rollout_status import RolloutInputs, evaluate_rollout
from orch_proto.control_pb2 import ServiceStatus
from orch_proto.objects_pb2 import Service, Task
from orch_proto.types_pb2 import TaskState


def status_of(*slots: list[TaskState.ValueType], max_attempts: int = 0) -> ServiceStatus.State.ValueType:
    """Evaluates a job, given the states of the successive attempts in each slot."""
    job = Service(id="job", spec_version=1)
    job.spec.mode.replicated_job.total_completions = len(slots)
    job.spec.task.restart.max_attempts = max_attempts
    tasks: list[Task] = []
    for slot, attempts in enumerate(slots, 1):
        for number, state in enumerate(attempts):
            task = task_states.new_task(job, slot, task_id=f"{slot}-{number}", now_ms=0)
            task.status.state, task.restart_count = state, number
            task.status.unschedulable = state == task_states.PENDING
            task.desired_state = task_states.SHUTDOWN if task_states.is_terminal(task) else task_states.RUNNING
            tasks.append(task)
    status = evaluate_rollout(RolloutInputs(job, tasks, lambda _: False, now_ms=1000))
    job.rollout.phase, job.rollout.evaluation.cause = status.phase, status.cause
    return evaluate_with_rollout(job, tasks, {}, since_ms=0, now_ms=1000).state


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        ([task_states.COMPLETE], [task_states.FAILED, task_states.COMPLETE], ServiceStatus.STATE_CONVERGED),
        ([task_states.RUNNING], [task_states.RUNNING], ServiceStatus.STATE_WORKING),
        ([task_states.COMPLETE], [], ServiceStatus.STATE_WORKING),
        ([task_states.RUNNING], [task_states.PENDING], ServiceStatus.STATE_WORKING),
        ([task_states.COMPLETE], [task_states.PENDING], ServiceStatus.STATE_UNPLACED),
        ([task_states.COMPLETE], [task_states.FAILED] * 3 + [task_states.READY], ServiceStatus.STATE_WORKING),
        ([task_states.COMPLETE], [task_states.FAILED] * 4 + [task_states.READY], ServiceStatus.STATE_FAILED),
    ],
)
def test_a_job_is_evaluated_by_its_completions(
    first: list[TaskState.ValueType], second: list[TaskState.ValueType], expected: ServiceStatus.State.ValueType
) -> None:
    """Running is not enough, queueing behind the job's own tasks is progress, and a crash loop is a failure."""
    assert status_of(first, second) == expected


def test_limited_retries_are_awaited() -> None:
    """A job with max_attempts fails the deploy only when it has used them up."""
    assert status_of([task_states.FAILED] * 5 + [task_states.READY], max_attempts=5) == ServiceStatus.STATE_WORKING
    assert status_of([task_states.FAILED] * 6, max_attempts=5) == ServiceStatus.STATE_FAILED
