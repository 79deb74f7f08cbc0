"""Determines why a slot has no running task. Deploys and `orch status` use the same rules."""

from orch_model.services.modes import Slot, is_standalone, slot_of
from orch_model.services.restart import has_outlasted_history, is_clean_exit
from orch_proto import defaults
from orch_proto.objects_pb2 import Node, Service, Task
from orch_proto.specs_pb2 import TaskSpec
from orch_proto.types_pb2 import (
    TASK_STATE_COMPLETE,
    TASK_STATE_FAILED,
    TASK_STATE_PENDING,
    TASK_STATE_REJECTED,
    TASK_STATE_SHUTDOWN,
    RestartCondition,
)


def is_current(task: Task, service: Service) -> bool:
    """Returns whether a task was created from the current revision of its service's spec."""
    return task.spec_version == service.spec_version


def is_unplaced(task: Task) -> bool:
    """Returns whether the scheduler found no node for a task, and no stopping task is about to make room."""
    status = task.status
    return status.state == TASK_STATE_PENDING and (status.unschedulable or bool(status.error))


def not_restarted(service: Service, live: list[Task], ended: list[Task]) -> tuple[list[Task], list[Task]]:
    """Finds the empty slots that the restart policy will not refill, and returns the last task of each.

    The result is (completed tasks, failed tasks). Only tasks of the service's current revision count, and slots with a
    task in `live` are skipped.
    """
    policy = service.spec.task.restart
    occupied = {slot_of(task) for task in live}
    by_slot: dict[Slot, list[Task]] = {}
    for task in ended:
        slot = slot_of(task)
        if slot not in occupied and is_current(task, service):
            by_slot.setdefault(slot, []).append(task)
    done: list[Task] = []
    exhausted: list[Task] = []
    for tasks in by_slot.values():
        last = max(tasks, key=lambda task: task.status.timestamp_unix_ms)
        never_restarts = policy.condition == RestartCondition.RESTART_CONDITION_NONE
        if last.status.state == TASK_STATE_COMPLETE:
            if never_restarts or policy.condition == RestartCondition.RESTART_CONDITION_ON_FAILURE:
                (exhausted if _has_quit_early(last) else done).append(last)
        elif last.status.state in (TASK_STATE_FAILED, TASK_STATE_REJECTED):
            has_used_attempts = 0 < policy.max_attempts < len(tasks) or has_outlasted_history(last, policy)
            if never_restarts or has_used_attempts:
                exhausted.append(last)
    return done, exhausted


def has_finished_its_work(task: Task) -> bool:
    """Returns whether a task that exited with code 0 was meant to exit.

    That is the case if its restart policy does not restart it after success, or only after a long delay, as a periodic
    task. A server must also have run for a while.
    """
    policy = task.spec.restart
    runs_once = policy.condition in (
        RestartCondition.RESTART_CONDITION_NONE,
        RestartCondition.RESTART_CONDITION_ON_FAILURE,
    )
    is_periodic = policy.delay_ms > defaults.DEPLOY_RESTART_WAIT_MS
    return task.desired_state <= TASK_STATE_SHUTDOWN and (runs_once or is_periodic) and not _has_quit_early(task)


def _has_quit_early(task: Task) -> bool:
    """Returns whether a task that exited with code 0 had only just started, although it has a route or a port."""
    is_service = not is_standalone(task) and not task.HasField("job_iteration")
    return is_service and bool(task.endpoint.spec.routes or task.endpoint.spec.ports) and not is_clean_exit(task)


def given_up_at_ms(node: Node, spec: TaskSpec) -> int:
    """Returns the time at which a down node's tasks with this spec are given up and rescheduled."""
    grace_ms = spec.disconnect_grace_ms
    if node.status.restored:  # The node may be running, and waiting for an admin to join it to the restored cluster.
        grace_ms = max(grace_ms, defaults.RESTORED_NODE_GRACE_MS)
    return node.status.since_unix_ms + grace_ms
