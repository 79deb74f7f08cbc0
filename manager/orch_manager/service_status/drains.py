"""Decides when a drain has finished: each task that had to leave has stopped, and has a healthy replacement.

Nothing else about a service matters to a drain, such as a paused update or a crash in another slot. A drain has no
record, so the tasks that have left are found in the task history.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import override

from orch_manager.service_status.goals import Goal, Observed
from orch_manager.service_status.pods import blocked_members
from orch_manager.service_status.states import CONVERGED, FAILED, UNREACHABLE, WORKING, set_state
from orch_manager.service_status.task_progress import (
    unreachable_reason,
    waiting_to_stop,
)
from orch_manager.state.queries import name_of
from orch_model.services.modes import Slot, desired_tasks, is_global, is_job, is_standalone, monitor_ms
from orch_model.services.revisions import is_waiting
from orch_model.services.slot_health import (
    SlotCriteria,
    SlotHealth,
    classify_slot,
    tasks_by_slot,
)
from orch_model.services.task_counts import count_tasks, is_on_node, should_run
from orch_proto import defaults
from orch_proto.control_pb2 import ServiceStatus
from orch_proto.objects_pb2 import Service, Task
from orch_proto.types_pb2 import HEALTH_STATE_HEALTHY, TASK_STATE_RUNNING, TASK_STATE_SHUTDOWN


def leaving_tasks(on_nodes: Iterable[Task], tasks_of: Callable[[str], Sequence[Task]]) -> list[Task]:
    """Returns the tasks that a drain must wait for, because they have not stopped or their replacement has not run.

    Args:
        on_nodes: all tasks of the drained nodes, including finished tasks.
        tasks_of: returns all tasks of the service with an ID.
    """

    def is_replaced(old: Task) -> bool:
        later = [task for task in tasks_of(old.service_id) if _created(task) > _created(old)]
        successors = [task for task in later if task.slot == old.slot] or later
        if not successors:
            return old.HasField("job_iteration")
        # A task whose successors have another revision was stopped by an update, which may have failed.
        was_updated = all(task.spec_version != old.spec_version for task in successors)
        return was_updated or any(task.running_since_unix_ms for task in successors)

    def is_leaving(task: Task) -> bool:
        if is_on_node(task):
            return True
        # The task of a global service has no slot, and gets no replacement on another node.
        return bool(task.slot) and task.status.state == TASK_STATE_SHUTDOWN and not is_replaced(task)

    return [task for task in on_nodes if not is_standalone(task) and is_leaving(task)]


class DrainGoal(Goal):
    """The goal of a drain: the nodes' tasks must have stopped, and their replacements must be healthy.

    Args:
        node_ids: the IDs of the drained nodes.
        leaving: the result of `leaving_tasks`.
        since_ms: when the drain began. Earlier crashes are ignored.
    """

    def __init__(self, node_ids: Collection[str], leaving: Sequence[Task], since_ms: int) -> None:
        super().__init__({task.service_name for task in leaving}, since_ms)
        self._node_ids = frozenset(node_ids)
        self._leaving = leaving

    @override
    def evaluate(self, observed: Observed) -> list[ServiceStatus]:
        """Returns the status of each service that must leave the drained nodes, ordered by name."""
        found = {name_of(service): self._status(service, observed) for service in observed.services}
        found |= blocked_members(observed.services, found)
        return list(found.values())

    @override
    def monitor_period_ms(self, service: Service) -> int:
        """Returns how long a replacement without a health check must run. Its revision has been tried before."""
        return min(monitor_ms(service.spec.update), defaults.UPDATE_MONITOR_MS)

    @override
    def concerns(self, task: Task) -> bool:
        """Returns whether a task is on a drained node."""
        return task.node_id in self._node_ids

    @override
    def must_stop(self, task: Task) -> bool:
        """Returns whether a task is on a drained node, where stopping it is the purpose of the change."""
        return self.concerns(task)

    @override
    def _status(self, service: Service, observed: Observed) -> ServiceStatus:
        tasks = observed.tasks[service.id]
        # A global service only has to stop, so its tasks on other nodes are not counted.
        counts = count_tasks(
            service, list(filter(self.concerns, tasks)) if is_global(service) else tasks, observed.down
        )
        desired = 0 if is_global(service) else len({task.slot for task in tasks if should_run(task)})
        status = ServiceStatus(name=name_of(service), desired=desired, running=counts.running, stopping=counts.stopping)
        if service.reconcile_error:
            set_state(status, FAILED, service.reconcile_error)
            return status
        replacements = self._replacements(service, observed)
        slots = {slot.task.slot for slot in replacements if slot is not None}
        history = [task for task in tasks if task.slot in slots]
        self._crashes.report(status, service, history)
        self._judge_slots(status, service, replacements, history, observed)
        left = [task for task in tasks if self.concerns(task) and is_on_node(task)]
        if stopping := [task for task in left if task.node_id not in observed.down]:
            # In a graceful replacement, the old task waits for the new task, so keep the reason why the new task is not
            # running yet.
            if status.reason and all(task.graceful_replacement_since_unix_ms for task in stopping):
                status.state = WORKING
            else:
                set_state(status, WORKING, waiting_to_stop(stopping))
        elif away := list(filter(should_run, left)):
            set_state(status, UNREACHABLE, unreachable_reason(away, observed.down))
        elif status.state == CONVERGED and not desired:
            status.reason = "stopped"
        return status

    def _replacements(self, service: Service, observed: Observed) -> list[SlotHealth | None]:
        """Classifies the replacements of a service's leaving tasks. None stands for one that has yet to be created."""
        period_ms = self.monitor_period_ms(service)

        def is_steady(task: Task) -> bool:
            is_healthy = task.status.health.state == HEALTH_STATE_HEALTHY and not task.restart_count
            return is_healthy or observed.now_ms >= task.running_since_unix_ms + period_ms

        def was_restarting(old: Task) -> bool:
            has_lasted = 0 < old.running_since_unix_ms <= self.since_ms - period_ms
            return old.restart_count > 0 and not has_lasted

        criteria = SlotCriteria(observed.down.__contains__, is_steady=is_steady, is_crash_loop=_is_crash_loop)
        elsewhere = tasks_by_slot(task for task in observed.tasks[service.id] if not self.concerns(task))
        # A task that was already crashing need only stop, because the drain cannot be expected to repair it.
        leaving = [
            old for old in self._leaving if old.service_id == service.id and old.slot and not was_restarting(old)
        ]
        found: list[SlotHealth | None] = []
        has_empty_slot = False
        for old in leaving:
            later = [task for task in elsewhere.get(old.slot, ()) if _created(task) >= _created(old)]
            # A canary may share the slot, so prefer the tasks of the old task's revision.
            same = [task for task in later if task.spec_version == old.spec_version]
            slot = classify_slot(same if any(map(should_run, same)) else later, service, criteria)
            if slot is None:
                has_empty_slot = True
            else:
                found.append(slot)
        if has_empty_slot and not (is_job(service) or is_waiting(service) or service.pending_delete):
            found += _refills(service, elsewhere, criteria)
        return found


def _refills(service: Service, slots: Mapping[Slot, list[Task]], criteria: SlotCriteria) -> list[SlotHealth | None]:
    """Classifies the new tasks that may replace a task whose own slot is empty, with None if any is still missing.

    A task that is never restarted leaves its slot empty, and the orchestrator then fills the lowest empty slot.
    """
    found = list(filter(None, (classify_slot(tasks, service, criteria) for tasks in slots.values())))
    new: list[SlotHealth | None] = [slot for slot in found if should_run(slot.task) and not slot.task.restart_count]
    return new if len(found) >= (desired_tasks(service) or 0) else [*new, None]


def _is_crash_loop(task: Task) -> bool:
    """Returns whether a restarted task follows a second crash, or has too long a restart delay to wait for."""
    is_delayed = task.desired_state < TASK_STATE_RUNNING
    delay_ms = task.not_before_unix_ms - _created(task) if is_delayed else 0
    return task.restart_count > 1 or delay_ms > defaults.DEPLOY_RESTART_WAIT_MS


def _created(task: Task) -> int:
    return task.meta.created_at_unix_ms
