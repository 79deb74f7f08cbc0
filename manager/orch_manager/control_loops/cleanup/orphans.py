"""Marks tasks ORPHANED once their node has been down for a day, which releases their resources."""
# ruff: noqa: ARG002 - every loop has the same methods

from orch_manager.state import task_states
from orch_manager.state.reconcile_errors import attempt, replay
from orch_manager.store.schema import Kind, StoreObject, copy_of
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import Transaction
from orch_proto import defaults
from orch_proto.objects_pb2 import Node, NodeState, Task


class OrphanMarker:
    """The control loop that marks tasks as ORPHANED when their node was removed or has been down for a day."""

    def __init__(self) -> None:
        self._due_ms: dict[str, int] = {}
        self._lost: set[str] = set()

    def reset(self, reader: StoreReader) -> None:
        """Finds the nodes that are down or have been removed."""
        self._due_ms.clear()
        self._lost.clear()
        replay(self.observe, reader.all(Node))
        self._lost = {task.node_id for task in reader.all(Task)} - {"", *(node.id for node in reader.all(Node))}

    def observe(self, kind: Kind, object_id: str, old: StoreObject | None, new: StoreObject | None) -> None:
        """Tracks nodes that go down or are removed."""
        if isinstance(new, Node):
            if new.status.state == NodeState.NODE_STATE_DOWN:
                self._due_ms[object_id] = new.status.since_unix_ms + defaults.ORPHANED_AFTER_MS
            else:
                self._due_ms.pop(object_id, None)
        elif kind is Node:
            self._due_ms.pop(object_id, None)
            self._lost.add(object_id)

    def has_work(self) -> bool:
        """Returns whether a node was removed whose tasks have yet to be marked as orphaned."""
        return bool(self._lost)

    def step(self, transaction: Transaction) -> int | None:
        """Orphans the tasks of nodes that were removed or have been down for too long."""
        due = {node_id for node_id, at_ms in self._due_ms.items() if at_ms <= transaction.now_unix_ms}
        for node_id in sorted(due | self._lost):
            for task in transaction.find(Task, node_id=node_id):
                # A global task's slot disappears with its node, so the reaper would never trim its history.
                is_forgotten = node_id in self._lost and not task.slot
                if task_states.is_terminal(task) and not is_forgotten:
                    continue
                if not transaction.can_stage(Task, task.id):
                    return transaction.now_unix_ms
                if is_forgotten:
                    attempt(task, transaction.stage_delete, Task, task.id)
                    continue
                reason = "its node was removed" if node_id in self._lost else "its node has been down for a day"
                attempt(task, _orphan, transaction, task, reason)
            self._lost.discard(node_id)
            self._due_ms.pop(node_id, None)
        return min(self._due_ms.values(), default=None)


def _orphan(transaction: Transaction, task: Task, reason: str) -> None:
    edited = copy_of(task)
    task_states.set_status(edited, task_states.ORPHANED, reason, now_ms=transaction.now_unix_ms)
    transaction.stage(edited)
