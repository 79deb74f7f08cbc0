"""Decides which tasks an agent restarts on its own while it has no leader. Performs no I/O.

A finished task is replaced in the same slot and at the same address, following the leader's rules
(`orch_model.services.restart`). A task in READY starts once its delay has passed. A task whose final status a
leader has acknowledged is left alone, because the leader may have moved the slot to another node.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence

from orch_model.ids import successor_id
from orch_model.services import restart
from orch_model.services.modes import is_standalone
from orch_model.services.pods import sidecar_target
from orch_model.services.standalone_runs import carry_over
from orch_model.volumes.anonymous import kept_volumes
from orch_proto import defaults
from orch_proto import dispatcher_pb2 as dispatcher
from orch_proto import objects_pb2 as objects
from orch_proto import types_pb2 as types

type _Slot = tuple[str, int]
_RESTARTABLE_STATES = (types.TASK_STATE_COMPLETE, types.TASK_STATE_FAILED, types.TASK_STATE_REJECTED)
_WITH_TARGET = restart.RestartDecision(
    restart=True, delay_ms=0, count=0, reason="the task of its main service was replaced"
)


def _by_slot(tasks: Iterable[objects.Task]) -> Mapping[_Slot, list[objects.Task]]:
    slots: dict[_Slot, list[objects.Task]] = {}
    for task in tasks:
        slots.setdefault((task.service_id, task.slot), []).append(task)
    for history in slots.values():
        history.sort(key=lambda task: (task.meta.created_at_unix_ms, task.id))
    return slots


def _has_ended(task: objects.Task) -> bool:
    return task.status.state > types.TASK_STATE_RUNNING


def _should_run(task: objects.Task) -> bool:
    return task.desired_state <= types.TASK_STATE_RUNNING


def replacements(
    tasks: Sequence[objects.Task],
    acknowledged: Collection[str],
    *,
    now_ms: int,
    targets: Sequence[objects.Task] = (),
) -> list[objects.Task]:
    """Returns new tasks that replace the node's finished tasks, where the restart policy asks for that.

    A finished sidecar is also replaced if this node has replaced its target.

    Args:
        tasks: the tasks to consider, with their current statuses. All of a slot's tasks on this node must be included.
        acknowledged: the IDs of the tasks whose final status a leader has acknowledged.
        now_ms: the current time in Unix milliseconds.
        targets: the tasks of the services whose network namespaces the sidecars among `tasks` join.
    """
    created = []
    for history in _by_slot(tasks).values():
        last = history[-1]
        needs_task = all(map(_has_ended, history)) and _should_run(last)
        if not needs_task or last.id in acknowledged:
            continue
        target = _live_target(last, targets) if last.target_task_id else ""
        if target != last.target_task_id:
            if target:  # A new target always gets its sidecars, whatever their restart policy.
                created.append(_replacement(last, _WITH_TARGET, now_ms))
                created[-1].target_task_id = target
            continue
        if last.status.state not in _RESTARTABLE_STATES or last.spec.standalone.stays_stopped:
            continue
        if last.HasField("job_iteration"):
            # A job's task is left to the leader, which may also retry it, or never learn of this attempt and repeat it.
            continue
        decision = restart.decide_restart(last, history, last.spec.restart, now_ms)
        if decision.restart:
            created.append(_replacement(last, decision, now_ms))
    return created


def _live_target(sidecar: objects.Task, tasks: Sequence[objects.Task]) -> str:
    """Returns the ID of the task whose network namespace a restarted sidecar should join, or "" if there is none.

    That is the sidecar's own target if it is still alive, or else a live replacement that this node has created.
    """
    place = (sidecar_target(sidecar.spec), sidecar.stack_id, sidecar.slot)
    in_place = [task for task in tasks if (task.service_name, task.stack_id, task.slot) == place]
    live = [task for task in in_place if _should_run(task) and not _has_ended(task)]
    if any(task.id == sidecar.target_task_id for task in live):
        return sidecar.target_task_id
    return next((task.id for task in live if task.replaces), "")


def _replacement(old: objects.Task, decision: restart.RestartDecision, now_ms: int) -> objects.Task:
    # Tasks are ordered by creation time, and the old task's time may come from a clock that is ahead of this node's.
    now_ms = max(now_ms, old.meta.created_at_unix_ms + 1)
    task = objects.Task()
    task.CopyFrom(old)
    task.id = successor_id(old.id)
    task.anonymous_volumes.update(kept_volumes(old, old.status))
    task.replaces = old.id
    task.ClearField("graceful_replacement_since_unix_ms")
    task.meta.Clear()
    task.meta.created_at_unix_ms = now_ms
    task.status.Clear()
    task.status.state = types.TASK_STATE_ASSIGNED
    task.desired_state = types.TASK_STATE_READY if decision.delay_ms else types.TASK_STATE_RUNNING
    task.not_before_unix_ms = now_ms + decision.delay_ms if decision.delay_ms else 0
    task.restart_count = decision.count
    carry_over(old, task, is_restart=True)
    return task


def due_to_start(tasks: Sequence[objects.Task], *, offline_since_ms: int, now_ms: int) -> list[str]:
    """Returns the IDs of the READY tasks that may start now.

    A task waits for its restart delay and for the previous task in its slot. If that task is on another node, its state
    is unknown, so the new task waits as long as a leader would.
    """
    due = []
    for history in _by_slot(tasks).values():
        for task in history:
            if task.desired_state >= types.TASK_STATE_RUNNING or _has_ended(task):
                continue
            if is_standalone(task) and not task.not_before_unix_ms:
                continue  # the container has been created and is waiting for the user to start it
            others = [other for other in history if other.id != task.id]
            if others and all(map(_has_ended, others)):
                due_ms = task.not_before_unix_ms
            else:
                due_ms = max(task.not_before_unix_ms, offline_since_ms) + max(map(restart.stop_wait_ms, history))
            if now_ms >= due_ms:
                due.append(task.id)
    return due


def expired_history(tasks: Sequence[objects.Task], local: Collection[str]) -> list[str]:
    """Returns the IDs of the old replacement tasks that this node can forget while it has no leader.

    These are the finished tasks in `local` (created by this node) beyond the history that is kept for each slot:
    `REPLACEMENTS_KEPT` tasks, or more if the restart policy needs them.
    """
    dropped = []
    for history in _by_slot(tasks).values():
        ended = [task.id for task in history[:-1] if task.id in local and _has_ended(task)]
        limit = max(defaults.REPLACEMENTS_KEPT, restart.history_needed(history[-1].spec.restart))
        dropped += ended[: max(0, len(ended) - limit)]
    return dropped


def to_replacement(task: objects.Task) -> dispatcher.Replacement:
    """Returns the message that reports a locally created task to the leader."""
    return dispatcher.Replacement(
        task_id=task.id,
        replaces=task.replaces,
        desired_state=task.desired_state,
        not_before_unix_ms=task.not_before_unix_ms,
        restart_count=task.restart_count,
        target_task_id=task.target_task_id,
    )
