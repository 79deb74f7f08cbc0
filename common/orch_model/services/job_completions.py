"""Derives the progress of a job's current run from its tasks, by counting the completed slots.

Every run has its own ``spec_version``, so the tasks of earlier runs never count.
"""

import enum
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from orch_model.services import restart
from orch_model.services.modes import Slot, slot_of
from orch_proto.objects_pb2 import Service, Task
from orch_proto.types_pb2 import TASK_STATE_ASSIGNED, TASK_STATE_COMPLETE, TASK_STATE_RUNNING


class SlotState(enum.Enum):
    """The state of one slot of a job that has had at least one task in the current run."""

    ACTIVE = "active"  # a task runs or is about to
    RETRY = "retry"  # the last task did not complete, and the restart policy allows another
    COMPLETED = "completed"
    FAILED = "failed"  # it has failed, and will not be retried


class JobSlot(NamedTuple):
    """One slot of a job's run, which is one of the completions that the job needs, with its state and tasks."""

    state: SlotState
    #: The task that determines the state.
    task: Task
    #: The slot's tasks of this run.
    attempts: Sequence[Task]


def is_active(task: Task) -> bool:
    """Returns whether a task should run and has not finished."""
    return max(task.desired_state, task.status.state) <= TASK_STATE_RUNNING


def is_attempt(task: Task) -> bool:
    """Returns whether a task counts as an attempt of its job. A task withdrawn before it could start does not."""
    if is_active(task) or task.status.state in restart.EXIT_STATES:
        return True
    return task.status.state >= TASK_STATE_ASSIGNED and not task.is_provisional


def current_run(service: Service, tasks: Iterable[Task]) -> dict[Slot, JobSlot]:
    """Returns the state of each slot that a job's current run has started, by slot.

    `tasks` are all tasks of the job; those of earlier runs are ignored.
    """
    by_slot: dict[Slot, list[Task]] = {}
    for task in tasks:
        if task.spec_version == service.spec_version and is_attempt(task):
            by_slot.setdefault(slot_of(task), []).append(task)
    return {slot: _job_slot(attempts) for slot, attempts in by_slot.items()}


def count_slots(service: Service, tasks: Iterable[Task]) -> Counter[SlotState]:
    """Returns how many slots of the job's current run are in each state."""
    return Counter(slot.state for slot in current_run(service, tasks).values())


def retry_decision(task: Task, attempts: Sequence[Task]) -> restart.RestartDecision:
    """Decides whether a job's finished task is retried, by applying the restart policy at the time of its exit.

    Using that time instead of the present keeps a failure final after the policy's ``window`` has passed.
    """
    return restart.decide_restart(task, attempts, task.spec.restart, task.status.timestamp_unix_ms)


def _job_slot(attempts: list[Task]) -> JobSlot:
    attempts.sort(key=lambda task: (task.meta.created_at_unix_ms, task.restart_count, task.id))
    for task in attempts:
        if task.status.state == TASK_STATE_COMPLETE:
            return JobSlot(SlotState.COMPLETED, task, attempts)
    for task in attempts:
        if is_active(task):
            return JobSlot(SlotState.ACTIVE, task, attempts)
    last = attempts[-1]
    return JobSlot(SlotState.RETRY if retry_decision(last, attempts).restart else SlotState.FAILED, last, attempts)
