"""Serves `Control.Events`, a live stream of readable events. Past events are only in the manager's log."""

from __future__ import annotations

from collections.abc import AsyncIterator

from orch_manager.authorization.ownership import visible_matches
from orch_manager.state import task_states
from orch_manager.state.queries import labels_of, name_of
from orch_manager.store.changes import Action, Event
from orch_manager.store.schema import API_KINDS, SCHEMA
from orch_manager.store.store import Store
from orch_manager.store.watch import Resync
from orch_model.labels import NAMESPACE_LABEL
from orch_model.nodes import node_problems, node_status
from orch_proto.control_pb2 import ClusterEvent, EventsRequest
from orch_proto.objects_pb2 import Node, Service, Task
from orch_proto.types_pb2 import TaskStatus
from orch_rpc.errors import InvalidArgument, Unavailable


def _task_action(old: Task | None, new: Task) -> tuple[str, str]:
    if old is None or old.status.state != new.status.state:
        return task_states.state_name(new.status.state), new.status.error or new.status.message
    if old.desired_state != new.desired_state:
        return f"desired {task_states.state_name(new.desired_state)}", new.status.message
    if old.status.health.state != new.status.health.state:
        return "health changed", new.status.health.last_output
    return _container_action(old.status, new.status)


def _container_action(old: TaskStatus, new: TaskStatus) -> tuple[str, str]:
    """Returns the action and reason for a status update that does not change the task's state."""
    if old.paused != new.paused:
        return "paused" if new.paused else "resumed", new.notice
    if new.oom_kills not in (0, old.oom_kills):
        return "out of memory", new.notice
    if old.limits != new.limits and not new.limits.error:
        return "limits changed", new.notice
    if old.message != new.message:
        return "status changed", new.message
    return "", ""


def _action(event: Event) -> tuple[str, str]:
    """Returns the action and reason of an event. The action is empty if users need not see the event."""
    old, new = event.old, event.new
    if isinstance(new, Task):
        return _task_action(old if isinstance(old, Task) else None, new)
    if new is not None and (fault := getattr(new, "fault", "")) != getattr(old, "fault", ""):
        return "faulted" if fault else "fault cleared", fault
    if isinstance(new, Node) and isinstance(old, Node) and node_status(old) != node_status(new):
        return node_status(new), node_problems(new) or new.status.message
    if isinstance(new, Service) and isinstance(old, Service):
        if old.update_status.state != new.update_status.state:
            return "update", new.update_status.message
        return ("updated", "") if old.spec != new.spec or new.pending_delete != old.pending_delete else ("", "")
    return {Action.CREATED: "created", Action.UPDATED: "updated", Action.DELETED: "removed"}[event.action], ""


async def cluster_events(store: Store, request: EventsRequest) -> AsyncIterator[ClusterEvent]:
    """Streams events until the client disconnects. The caller must pass a read barrier first.

    Raises:
        InvalidArgument: past events were requested.
        Unavailable: the client reads too slowly, or the manager is stopping.
    """
    if request.since_unix_ms or request.since_index:
        raise InvalidArgument(
            "cannot show past events", "this version does not store them", "omit `since`, or read the manager's log"
        )
    matches = visible_matches(store, request.filters)
    with store.watch(*API_KINDS) as watch:
        async for event in watch:
            if isinstance(event, Resync):
                raise Unavailable(
                    "the event stream was interrupted", "the events were not read fast enough", "try again"
                )
            item = event.new or event.old
            action, reason = _action(event)
            if item is None or not action or not matches(item):
                continue
            yield ClusterEvent(
                index=event.index,
                timestamp_unix_ms=item.meta.updated_at_unix_ms,
                kind=SCHEMA[event.kind].number,
                object_id=item.id,
                object_name=name_of(item),
                action=action,
                reason=reason,
                attributes=_attributes(item),
            )
    raise Unavailable("the event stream was interrupted", "the manager is stopping", "try again")


def _attributes(item: object) -> dict[str, str]:
    if not isinstance(item, Task):
        return {}
    stack = labels_of(item).get(NAMESPACE_LABEL, "")
    return {"service": item.service_name, "node": item.node_id, "stack": stack}
