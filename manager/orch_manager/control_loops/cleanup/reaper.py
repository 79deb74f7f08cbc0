"""Deletes removed tasks once they have stopped, and trims the task history of each slot.

See SwarmKit: manager/orchestrator/taskreaper/task_reaper.go.
"""

from itertools import islice
from typing import Final

from orch_manager.state import task_states
from orch_manager.state.reconcile_errors import attempt, replay
from orch_manager.store.schema import Kind, StoreObject, copy_of
from orch_manager.store.tables import StoreReader, cluster_of
from orch_manager.store.transaction import Transaction
from orch_model.services.job_completions import is_attempt
from orch_model.services.modes import Slot, is_standalone, slot_of
from orch_model.services.restart import history_needed
from orch_proto import defaults
from orch_proto.objects_pb2 import Node, RemovedContainers, Service, Task

#: The maximum number of queued tasks, and of queued slots, that one step processes.
_VISITS_PER_STEP: Final = 200


class TaskReaper:
    """The control loop that deletes old tasks."""

    def __init__(self) -> None:
        self._candidates: dict[str, None] = {}
        self._slots: dict[tuple[str, Slot], None] = {}
        self._nodes: dict[str, None] = {}
        #: When to delete each removed task whose node is down, in Unix milliseconds, by task ID.
        self._due_ms: dict[str, int] = {}

    def reset(self, reader: StoreReader) -> None:
        """Rebuilds the queues of tasks and slots to clean up from all tasks in the store."""
        self.__init__()  # type: ignore[misc]  # reinitialises every field
        replay(self.observe, reader.all(Task))
        self._nodes = {record.id: None for record in reader.all(RemovedContainers)}

    def observe(self, kind: Kind, object_id: str, old: StoreObject | None, new: StoreObject | None) -> None:
        """Queues tasks that may be deletable and slots whose history has grown."""
        if isinstance(new, Task):
            if task_states.should_run(new):
                if old is None:
                    self._slots[new.service_id, slot_of(new)] = None
            elif task_states.is_stopped(new) or new.desired_state == task_states.REMOVE:
                self._candidates[new.id] = None
        elif isinstance(old, Task):
            self._candidates.pop(object_id, None)
            self._due_ms.pop(object_id, None)
        elif kind is Node:
            self._nodes[object_id] = None  # A node that is down or removed no longer delays the deletion of its tasks.

    def has_work(self) -> bool:
        """Returns whether any task, slot or node is queued."""
        return bool(self._candidates or self._slots or self._nodes)

    def step(self, transaction: Transaction) -> int | None:
        """Deletes the queued tasks that are no longer needed, and trims the task history of the queued slots."""
        now_ms = transaction.now_unix_ms
        self._candidates.update({task_id: None for task_id, at_ms in self._due_ms.items() if at_ms <= now_ms})
        on_nodes = (task for node_id in self._nodes for task in transaction.find(Task, node_id=node_id))
        self._candidates.update({task.id: None for task in on_nodes if task.desired_state == task_states.REMOVE})
        for node_id in list(self._nodes):
            if transaction.get(Node, node_id) is None and transaction.get(RemovedContainers, node_id) is not None:
                if not transaction.has_room():
                    return None
                transaction.stage_delete(RemovedContainers, node_id)
            del self._nodes[node_id]
        for task_id in list(islice(self._candidates, _VISITS_PER_STEP)):
            task = transaction.get(Task, task_id)
            lacks_room_for_record = task is not None and is_standalone(task) and not transaction.has_room(2)
            if lacks_room_for_record or not transaction.can_stage(Task, task_id):
                return None
            del self._candidates[task_id]
            if task is not None and not task_states.should_run(task):
                attempt(task, self._reap, transaction, task)
        for slot in list(islice(self._slots, _VISITS_PER_STEP)):
            tasks = transaction.find(Task, slot=slot)
            service_id, _ = slot
            service = transaction.get(Service, service_id) if len(tasks) > 1 else None
            if service is not None:
                if not transaction.has_room(16):
                    return None
                attempt(service, _trim, transaction, service, tasks)
            del self._slots[slot]
        return min((at_ms for at_ms in self._due_ms.values() if at_ms > now_ms), default=None)

    def _reap(self, transaction: Transaction, task: Task) -> None:
        if self._is_deletable(transaction, task):
            transaction.stage_delete(Task, task.id)
            if is_standalone(task):
                _record_removal(transaction, task)
        elif task_states.is_terminal(task):
            self._slots[task.service_id, slot_of(task)] = None

    def _is_deletable(self, transaction: Transaction, task: Task) -> bool:
        """Returns whether a task can be deleted, because it has no container to stop and is not needed as history."""
        if task.status.state < task_states.ASSIGNED:
            return True
        if task.desired_state != task_states.REMOVE:
            return False
        node = transaction.get(Node, task.node_id)
        if node is None:
            return True
        if task_states.is_stopped(task):
            self._due_ms.pop(task.id, None)
            return True
        if task_states.node_is_up(node):
            self._due_ms.pop(task.id, None)
            return False
        # The node is down, so the task is deleted after a timeout. If the node returns, it stops the task because its
        # assignments no longer include it.
        now_ms = transaction.now_unix_ms
        return self._due_ms.setdefault(task.id, now_ms + defaults.UNREACHABLE_TASK_REMOVAL_MS) <= now_ms


def _record_removal(transaction: Transaction, run: Task) -> None:
    """Adds a removed standalone container to its node's `RemovedContainers` record.

    The record tells the node to delete the container's files, even if the node first learns of the removal from a later
    leader.
    """
    container = transaction.get(Service, run.service_id)
    is_removed = container is not None and container.pending_delete
    if not is_removed or transaction.get(Node, run.node_id) is None:
        return
    record = copy_of(transaction.get(RemovedContainers, run.node_id) or RemovedContainers(id=run.node_id))
    if run.service_id not in record.service_ids:
        record.service_ids.append(run.service_id)
        del record.service_ids[: -defaults.REMOVED_CONTAINERS]
        transaction.stage(record)


def _trim(transaction: Transaction, service: Service, tasks: list[Task]) -> None:
    """Deletes the oldest finished tasks of a slot beyond the history limit."""
    config = cluster_of(transaction).spec.orchestration
    limit = config.task_history_limit if config.HasField("task_history_limit") else defaults.TASK_HISTORY
    ended = [task for task in tasks if not task_states.should_run(task) and task_states.is_stopped(task)]
    if limit < 0 or not ended:
        return
    limit = max(limit, history_needed(service.spec.task.restart))
    # A scheduled job's run history needs the tasks of these runs in order to find their logs.
    kept = {run.number for run in service.job_status.runs}
    limit = max(limit, min(sum(task.spec_version in kept for task in ended), 100))
    ended.sort(key=lambda task: (task.meta.created_at_unix_ms or transaction.now_unix_ms, task.id))
    # A job's task may report its completion after it was replaced. Sort it last, so that it is kept longer than its
    # replacement.
    ended.sort(key=lambda task: (task.job_iteration, task_states.is_completed_job(task), is_attempt(task)))
    # The last task records that the slot is done. Without it, the slot would run again.
    has_active_task = any(map(task_states.should_run, tasks)) and not task_states.is_completed_job(ended[-1])
    if not has_active_task:
        limit = max(limit, 1)
    # Keep a standalone container's last assigned task. A node deletes the files of a container that has no task on it,
    # and the task of the next run may not be assigned yet.
    anchor = task_states.last_placed(ended) if is_standalone(service) else None
    surplus = max(0, len(ended) - limit)
    for task in ended[:surplus]:
        if task is not anchor and transaction.can_stage(Task, task.id):
            transaction.stage_delete(Task, task.id)
