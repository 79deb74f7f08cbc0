"""Lets a node that was down keep the tasks that it still runs, unless their slots have moved to other nodes.

This is the only case in which a task's desired state moves back, from SHUTDOWN to RUNNING. No agent sees that happen,
because the node reports only tasks that it has not been told to stop, and gets its assignments afterwards. See
docs/decisions/0057-ageing.md.
"""

from collections.abc import Sequence

from orch_manager.releases.revision_choice import serving_service
from orch_manager.scheduling.eviction import eviction_from
from orch_manager.state import task_states
from orch_manager.state.volumes.copies import has_unavailable_volume
from orch_manager.store.schema import copy_of
from orch_manager.store.transaction import Transaction
from orch_model.services.canary import has_canary
from orch_model.services.modes import is_current_run, is_standalone, slot_of
from orch_model.services.rollouts import has_paused_update
from orch_proto.objects_pb2 import Node, Service, Task
from orch_support import loggers

_log = loggers.get("dispatcher")


def keep_tasks(transaction: Transaction, node_id: str, task_ids: Sequence[str]) -> Sequence[str]:
    """Keeps the tasks that a node still runs when it returns from being down, and deletes their replacements.

    A kept task's desired state goes back to RUNNING. A task is not kept if its replacement is on another node or
    already under way. Returns the IDs that did not fit into the transaction, which the caller must pass again.
    """
    node = transaction.get(Node, node_id)
    rest: Sequence[str] = ()
    for position, task_id in enumerate(task_ids):
        task = transaction.get(Task, task_id)
        if node is None or task is None or not _is_wanted(transaction, task, node):
            continue
        successors = [
            other
            for other in transaction.find(Task, slot=(task.service_id, slot_of(task)))
            if other.id != task.id and _follows(other, task)
        ]
        if any(_has_taken_over(other, node_id) for other in successors):
            if any(other.running_since_unix_ms for other in successors):
                _log.warning("task.ran_twice", task=task.id, service=task.service_name, slot=task.slot, node=node_id)
            continue
        # Room is needed for the successors, the task and the node's own record.
        if transaction.staged and not transaction.has_room(len(successors) + 2):
            rest = task_ids[position:]
            break
        for other in successors:
            transaction.stage_delete(Task, other.id)
        kept = copy_of(task)
        kept.desired_state = task_states.RUNNING
        task_states.set_message(kept, "kept running while its node was down")
        transaction.stage(kept)
    transaction.flush()
    return rest


def _is_wanted(transaction: Transaction, task: Task, node: Node) -> bool:
    """Returns whether a task is marked to shut down only because its node was down, and so may keep running."""
    if task.node_id != node.id or task.desired_state != task_states.SHUTDOWN or task_states.is_terminal(task):
        return False
    service = transaction.get(Service, task.service_id)
    if service is None or service.pending_delete or has_unavailable_volume(transaction, task):
        return False
    if is_standalone(service):
        is_current = is_current_run(task, service) and service.spec.standalone_state == task_states.RUNNING
    else:
        # During a paused update, an old task is kept too. Otherwise the update would spread through its replacement.
        is_current = task.spec_version == serving_service(service).spec_version or has_paused_update(service)
        is_current |= has_canary(service) and task.spec_version == service.previous.spec_version
    return is_current and not eviction_from(node, task, service, transaction.now_unix_ms).reason


def _has_taken_over(successor: Task, node_id: str) -> bool:
    """Returns whether a replacement task is on a node other than `node_id`, or has got beyond ASSIGNED.

    Such a replacement cannot simply be deleted in favour of the original task.
    """
    return successor.node_id not in ("", node_id) or successor.status.state > task_states.ASSIGNED


def _follows(other: Task, task: Task) -> bool:
    return task_states.should_run(other) or other.meta.created_at_unix_ms > task.meta.created_at_unix_ms
