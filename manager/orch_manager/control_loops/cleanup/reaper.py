"""Deletes removed tasks once they have stopped, and trims the task history of each slot.

See SwarmKit: manager/orchestrator/taskreaper/task_reaper.go.
"""

from __future__ import annotations

from orch_manager.state import task_states
from orch_manager.state.faults import attempt, replay
from orch_manager.store.schema import Kind, StoreObject
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import Transaction
from orch_model.services.modes import Slot, slot_of
from orch_proto import defaults
from orch_proto.objects_pb2 import Cluster, Node, Service, Task


class TaskReaper:
    """The control loop that deletes old tasks."""

    def __init__(self) -> None:
        self._candidates: dict[str, None] = {}
        self._slots: dict[tuple[str, int], None] = {}
        self._removing: set[str] = set()
        #: When to delete each removed task whose node is down.
        self._due_ms: dict[str, int] = {}

    def reset(self, reader: StoreReader) -> None:
        """Scans all tasks."""
        self.__init__()  # type: ignore[misc]  # reinitialises every field
        replay(self.observe, reader.all(Task))

    def observe(self, kind: Kind, object_id: str, old: StoreObject | None, new: StoreObject | None) -> None:
        """Queues tasks that may be deletable and slots whose history has grown."""
        if isinstance(new, Task):
            if task_states.should_run(new):
                if old is None:
                    self._slots[(new.service_id, new.slot)] = None
                return
            if new.desired_state == task_states.REMOVE:
                self._removing.add(new.id)
            if task_states.is_stopped(new) or new.desired_state == task_states.REMOVE:
                self._candidates[new.id] = None
        elif isinstance(old, Task):
            self._candidates.pop(object_id, None)
            self._removing.discard(object_id)
            self._due_ms.pop(object_id, None)
        elif kind is Node:
            # A node that is down or removed no longer delays the removal of its tasks.
            self._candidates.update(dict.fromkeys(self._removing))

    def has_work(self) -> bool:
        """Returns whether any task or slot is queued."""
        return bool(self._candidates or self._slots)

    def step(self, transaction: Transaction) -> int | None:
        """Deletes queued tasks and trims queued slots."""
        now_ms = transaction.now_unix_ms
        self._candidates.update({task_id: None for task_id, at_ms in self._due_ms.items() if at_ms <= now_ms})
        for task_id in list(self._candidates):
            if not transaction.can_stage(Task, task_id):
                return None
            del self._candidates[task_id]
            task = transaction.get(Task, task_id)
            if task is not None and not task_states.should_run(task):
                attempt(task, self._reap, transaction, task)
        for slot in list(self._slots):
            if not transaction.has_room(16):
                return None
            del self._slots[slot]
            if (service := transaction.get(Service, slot[0])) is not None:
                attempt(service, _trim, transaction, slot)
        return min((at_ms for at_ms in self._due_ms.values() if at_ms > now_ms), default=None)

    def _reap(self, transaction: Transaction, task: Task) -> None:
        if self._is_deletable(transaction, task):
            transaction.stage_delete(Task, task.id)
        elif task_states.is_terminal(task):
            self._slots[(task.service_id, task.slot)] = None

    def _is_deletable(self, transaction: Transaction, task: Task) -> bool:
        """Returns whether a task can be deleted: there is nothing to stop, and it is not needed as history."""
        if task.status.state < task_states.ASSIGNED:
            return True
        if task.desired_state != task_states.REMOVE:
            return False
        node = transaction.get(Node, task.node_id)
        if node is None or task_states.is_stopped(task):
            return True
        if task_states.node_is_up(node):
            self._due_ms.pop(task.id, None)
            return False
        # If the node returns, it stops the task because its assignments no longer include it.
        now_ms = transaction.now_unix_ms
        return self._due_ms.setdefault(task.id, now_ms + defaults.UNREACHABLE_TASK_REMOVAL_MS) <= now_ms


def _trim(transaction: Transaction, slot: tuple[str, int]) -> None:
    """Deletes a slot's oldest finished tasks beyond the history limit. Slot 0 is trimmed per node."""
    cluster = next(iter(transaction.all(Cluster)), None)
    limit = task_states.history_limit(cluster, defaults.TASK_HISTORY)
    if limit < 0:
        return
    service = transaction.get(Service, slot[0])
    if service is not None:
        # The restart policy counts attempts in the history.
        limit = max(
            limit,
            min(int(service.spec.task.restart.max_attempts) + 1, 100) if service.spec.task.restart.max_attempts else 0,
        )
    by_slot: dict[Slot, list[Task]] = {}
    live = set()
    for task in transaction.find(Task, slot=slot):
        if task_states.should_run(task):
            live.add(slot_of(task))
        elif task_states.is_stopped(task):
            by_slot.setdefault(slot_of(task), []).append(task)
    for place, ended in by_slot.items():
        ended.sort(key=lambda task: (task.meta.created_at_unix_ms or transaction.now_unix_ms, task.id))
        # A job's completion may be reported after the task was replaced. It must outlive the replacement.
        ended.sort(key=lambda task: (task.job_iteration, task_states.is_completed_job(task)))
        # The last task records that the slot is done. Without it, the slot would run again.
        retained = limit if place in live and not task_states.is_completed_job(ended[-1]) else max(limit, 1)
        for task in ended[: max(0, len(ended) - retained)]:
            if transaction.can_stage(Task, task.id):
                transaction.stage_delete(Task, task.id)
