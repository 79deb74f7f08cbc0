"""Logs every state transition of a task or node, with its reason. The states before RUNNING are at debug level."""

import sys
from typing import Final

from orch_manager.state import task_states
from orch_manager.state.queries import name_of
from orch_manager.state.reconcile_errors import ReconcileErrors
from orch_manager.store.changes import Event
from orch_manager.store.store import Store
from orch_manager.store.watch import Resync
from orch_model.nodes import node_problems, node_status
from orch_model.services.restart import error_without_output
from orch_proto import types_pb2 as types
from orch_proto.objects_pb2 import Node, Task
from orch_rpc.audit import record_refusal
from orch_rpc.audit_wording import AuditAction
from orch_rpc.callers import Caller, CallerKind
from orch_rpc.errors import Denial
from orch_support import loggers

_log = loggers.get("transitions")
#: The reasons for a task's failure that are always written to the audit log.
_DENIALS: Final = {
    types.FAILURE_REASON_MOUNT: Denial.MOUNT,
    types.FAILURE_REASON_START: Denial.START,
    types.FAILURE_REASON_HOOK: Denial.HOOK,
    types.FAILURE_REASON_POLICY: Denial.POLICY,
    types.FAILURE_REASON_DISK_LIMIT: Denial.DISK_LIMIT,
}
#: The reasons for a task's failure that are written to the audit log only if the node has rejected the task.
_REJECTIONS: Final = {
    types.FAILURE_REASON_IMAGE: Denial.IMAGE,
    types.FAILURE_REASON_NETWORK: Denial.NETWORK,
    types.FAILURE_REASON_DEPENDENCY: Denial.DEPENDENCY,
}


def _task_line(old: Task | None, new: Task | None) -> None:
    task = new or old
    assert task is not None
    bound = _log.bind(task=task.id, service=task.service_name, slot=task.slot)
    if new is None:
        bound.debug("task.deleted")
        return
    status = new.status
    if old is None or old.status.state != status.state:
        log = bound.info if status.state >= task_states.RUNNING or status.unschedulable else bound.debug
        log(
            "task.state",
            state=task_states.state_name(status.state),
            node=new.node_id,
            reason=error_without_output(status) or status.message,
        )
    elif old.status.message != status.message and status.state <= task_states.PENDING:
        bound.info("task.waiting", reason=status.message)
    if old is not None and old.desired_state != new.desired_state:
        bound.info(
            "task.desired_state",
            state=task_states.state_name(new.desired_state),
            node=new.node_id,
            reason=new.status.message,
        )


def _node_line(old: Node | None, new: Node | None) -> None:
    if new is not None and (old is None or node_status(old) != node_status(new)):
        reason = node_problems(new) or new.status.message
        _log.info("node.state", state=node_status(new), node=new.id, hostname=new.description.hostname, reason=reason)
    elif new is None and old is not None:
        _log.info("node.removed", node=old.id, hostname=old.description.hostname)


def _is_notable(event: Event) -> bool:
    """Returns whether a store event about a task or node may need a log line above debug level.

    It filters out most debug-only events in the watch, before they cost anything.
    """
    old, new = event.old, event.new
    if not isinstance(new, Task):
        return event.kind is Node
    is_starting = task_states.PENDING < new.status.state < task_states.RUNNING
    return not is_starting or (isinstance(old, Task) and old.desired_state != new.desired_state)


async def run(store: Store, reconcile_errors: ReconcileErrors) -> None:
    """Watches the store and logs each state transition of a task or node, until cancelled."""
    with store.watch(Task, Node, predicate=None if _log.is_debugging else _is_notable) as watch:
        async for event in watch:
            if isinstance(event, Resync):
                _log.warning("transitions.missed", index=event.index)
            elif (item := event.new or event.old) is not None:
                reconcile_errors.tolerate("transition log", item, _log_event, event)


async def audit_rejections(store: Store, reconcile_errors: ReconcileErrors) -> None:
    """Writes an audit record for each task that its node rejects or fails to start, until cancelled.

    No record may be lost, so the watch's queue is unbounded. It contains each task at most once.
    """

    def audit(event: Event | Resync) -> None:
        if isinstance(event, Event) and isinstance(event.new, Task):
            reconcile_errors.tolerate("audit log", event.new, _audit_rejection, store, event.new)

    with store.watch(Task, predicate=_is_rejection, queue_events=sys.maxsize) as watch:
        try:
            async for event in watch:
                audit(event)
        finally:
            for event in watch.drain():
                audit(event)


def _is_rejection(event: Event) -> bool:
    """Returns whether a task's node has just rejected it, failed to start it, or killed it for its disk usage."""
    old, task = event.old, event.new
    if not isinstance(old, Task) or not isinstance(task, Task):
        return False
    has_just_failed = task_states.has_failed(task) and not task_states.is_terminal(old)
    return has_just_failed and (task.status.state == task_states.REJECTED or task.status.reason in _DENIALS)


def _audit_rejection(store: Store, task: Task) -> None:
    reason = task.status.reason
    node = store.get(Node, task.node_id)
    caller = Caller(CallerKind.WORKER, task.node_id, address=node.status.address if node else "")
    if reason == types.FAILURE_REASON_DISK_LIMIT:
        method, verb = "Node/DiskLimit", "run"
    else:
        method, verb = "Node/StartTask", "start"
    name = name_of(task)
    action = AuditAction(f"{verb} task {name} on {name_of(node) if node else task.node_id}", f"task {name}", task.id)
    record_refusal(method, caller, action, (_DENIALS | _REJECTIONS).get(reason, Denial.START))


def _log_event(event: Event) -> None:
    old, new = event.old, event.new
    if isinstance(new, Task) or isinstance(old, Task):
        _task_line(old if isinstance(old, Task) else None, new if isinstance(new, Task) else None)
    else:
        _node_line(old if isinstance(old, Node) else None, new if isinstance(new, Node) else None)
