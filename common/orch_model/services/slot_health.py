"""Classifies the slots of a service: is a replica healthy, still starting, crashing, or gone for good? It does no I/O.

Rolling updates, the evaluation of a rollout, the status of a waiting command, the metrics and `orch status` all use
this classification, so they agree on what has happened in a slot. They differ only in their thresholds, which each
passes as `SlotCriteria`. See docs/decisions/0115-service-status.md.
"""

import enum
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from orch_model.services.modes import Slot, slot_of
from orch_model.services.restart import EXIT_STATES, is_clean_exit, is_restart, was_lost
from orch_model.services.task_counts import should_run
from orch_model.services.vacancies import has_finished_its_work, not_restarted
from orch_proto.objects_pb2 import Service, Task
from orch_proto.types_pb2 import (  # `TaskState.NAME` is too slow for the loops over tasks
    TASK_STATE_COMPLETE,
    TASK_STATE_FAILED,
    TASK_STATE_PENDING,
    TASK_STATE_REJECTED,
    TASK_STATE_REMOVE,
    TASK_STATE_RUNNING,
    TASK_STATE_SHUTDOWN,
)


class SlotClass(enum.Enum):
    """The condition of one slot, which is the place of one replica and is filled by successive tasks."""

    #: The task has no node yet.
    PENDING = "pending"
    #: The task has a node, and is being prepared, is starting, or has not run for long enough yet.
    STARTING = "starting"
    #: The task is running, and has done so for long enough.
    HEALTHY = "healthy"
    #: A task has crashed, and its replacement is not healthy yet.
    RESTARTING = "restarting"
    #: Tasks keep crashing.
    CRASH_LOOPING = "crash-looping"
    #: The last task has failed, and the restart policy allows no replacement.
    FAILED = "failed"
    #: The last task has finished its work. If it is a periodic task, its next run is waiting.
    COMPLETED = "completed"
    #: The task's node is down, so its state is not known.
    UNREACHABLE = "unreachable"


#: The classes in which a slot works as intended.
WORKING_CLASSES: Final = (SlotClass.HEALTHY, SlotClass.COMPLETED)
#: The classes in which a slot is recovering from a crash, or trying to.
CRASHED_CLASSES: Final = (SlotClass.RESTARTING, SlotClass.CRASH_LOOPING)


class SlotHealth(NamedTuple):
    """The class of a slot, with the tasks that show it."""

    kind: SlotClass
    #: The task that should be running, or the last task if the slot stays empty.
    task: Task
    #: In the `CRASHED_CLASSES`: the task that crashed last, unless the task history has dropped it.
    crashed: Task | None = None


@dataclass(frozen=True, slots=True)
class SlotCriteria:
    """The thresholds with which a caller classifies slots. By default, any running task is healthy."""

    #: Returns whether the node with an ID is down.
    is_down: Callable[[str], bool] = lambda _node_id: False
    #: Returns whether a live task is one that the caller asks about, such as a task of the latest revision.
    is_relevant: Callable[[Task], bool] = lambda _task: True
    #: Returns whether a running task has run for long enough to count as healthy.
    is_steady: Callable[[Task], bool] = lambda _task: True
    #: Returns whether the crashes that preceded a restarted task count as a crash loop.
    is_crash_loop: Callable[[Task], bool] = lambda task: task.restart_count > 1


def classify_slot(tasks: Sequence[Task], service: Service, criteria: SlotCriteria) -> SlotHealth | None:
    """Classifies one slot of a service, given all the slot's tasks, including finished ones.

    A slot has two live tasks while its replica is replaced start-first or moves to another node. It works if either
    task does.

    Returns:
        The slot's class, or None if the slot has no relevant task and may yet get one.
    """
    live = [task for task in tasks if should_run(task) and criteria.is_relevant(task)]
    if live:
        found = [classify_task(task, tasks, criteria) for task in live]
        return next((each for each in found if each.kind in WORKING_CLASSES), found[0])
    completed, failed = not_restarted(service, [], list(tasks))
    if completed:
        return SlotHealth(SlotClass.COMPLETED, completed[0])
    return SlotHealth(SlotClass.FAILED, failed[0]) if failed else None


def classify_task(task: Task, slot_tasks: Sequence[Task], criteria: SlotCriteria) -> SlotHealth:
    """Classifies a slot by one of its live tasks. `slot_tasks` are all the slot's tasks, including finished ones."""
    if criteria.is_down(task.node_id):
        return SlotHealth(SlotClass.UNREACHABLE, task)
    state = task.status.state
    if state == TASK_STATE_RUNNING and criteria.is_steady(task):
        return SlotHealth(SlotClass.HEALTHY, task)
    has_exited = state in EXIT_STATES
    ended = task if has_exited else _predecessor(task, slot_tasks)
    if ended is not None and has_ended_as_intended(ended):
        return SlotHealth(SlotClass.HEALTHY if state == TASK_STATE_RUNNING else SlotClass.COMPLETED, task)
    if not has_exited and not task.restart_count:
        return SlotHealth(SlotClass.PENDING if state <= TASK_STATE_PENDING else SlotClass.STARTING, task)
    is_loop = task.restart_count > 0 and criteria.is_crash_loop(task)
    return SlotHealth(SlotClass.CRASH_LOOPING if is_loop else SlotClass.RESTARTING, task, ended)


def classify_slots(tasks: Iterable[Task], service: Service, criteria: SlotCriteria) -> list[SlotHealth]:
    """Classifies all slots of a service, except those that scaling has removed and those that may yet get a task."""
    kept = (task for task in tasks if task.desired_state != TASK_STATE_REMOVE)
    return list(filter(None, (classify_slot(each, service, criteria) for each in tasks_by_slot(kept).values())))


def count_slot_classes(tasks: Iterable[Task], service: Service, criteria: SlotCriteria) -> Counter[str]:
    """Returns how many slots of a service are in each class, by the class's name, such as "crash-looping"."""
    return Counter(slot.kind.value for slot in classify_slots(tasks, service, criteria))


def tasks_by_slot(tasks: Iterable[Task]) -> dict[Slot, list[Task]]:
    """Groups the tasks of one service by their slot."""
    by_slot: dict[Slot, list[Task]] = {}
    for task in tasks:
        by_slot.setdefault(slot_of(task), []).append(task)
    return by_slot


def has_crashed(task: Task) -> bool:
    """Returns whether a task has failed, was rejected, or has exited although it was meant to keep running.

    A task that its node has lost, as in a reboot, has not crashed.
    """
    if task.status.state == TASK_STATE_COMPLETE:
        return task.desired_state <= TASK_STATE_SHUTDOWN and not has_ended_as_intended(task)
    return task.status.state in (TASK_STATE_FAILED, TASK_STATE_REJECTED) and not was_lost(task)


def has_ended_as_intended(task: Task) -> bool:
    """Returns whether a task has exited with code 0 and was meant to.

    That is true of a job, of a worker that has run for a while, and of a task with a long restart delay, which is the
    usual way to emulate cron in Swarm.
    """
    if is_clean_exit(task):
        return True
    return task.status.state == TASK_STATE_COMPLETE and (task.HasField("job_iteration") or has_finished_its_work(task))


def exit_advice(task: Task) -> str:
    """Returns what to do about a task that exits with code 0 too soon. A server must not be told to run only once."""
    endpoint = task.endpoint.spec
    advice = "keep the application in the foreground"
    if endpoint.routes or endpoint.ports:
        return advice
    return f"{advice}, or if it should run only once, set restart_policy.condition to on-failure"


def is_periodic(task: Task, slot_tasks: Sequence[Task]) -> bool:
    """Returns whether a task is the restart of a task that has finished its work, rather than of one that crashed."""
    ended = _predecessor(task, slot_tasks)
    return ended is not None and has_ended_as_intended(ended)


def _predecessor(task: Task, slot_tasks: Sequence[Task]) -> Task | None:
    """Returns the task whose exit made the restart policy create `task`, if there is one and it is still kept."""
    return last_exit(slot_tasks) if is_restart(task) else None


def last_exit(tasks: Iterable[Task]) -> Task | None:
    """Returns the task that most recently ended on its own (completed, failed or was rejected), or None."""
    exited = (task for task in tasks if task.status.state in EXIT_STATES)
    return max(exited, key=lambda task: (task.status.timestamp_unix_ms, task.restart_count), default=None)
