"""Describes a committed change as the events that ``docker events`` shows for it."""

from orch_manager.state import task_states
from orch_manager.state.queries import name_of
from orch_manager.store.changes import Event
from orch_manager.store.schema import SCHEMA, StoreObject
from orch_model.enums import enum_word
from orch_model.events import container_event
from orch_model.labels import is_obsolete
from orch_model.nodes import node_availability, node_role, node_state
from orch_model.reconcile_errors import RECONCILE_ERROR_ATTRIBUTE
from orch_model.services.modes import is_standalone
from orch_model.services.releases import RECORD_FIELDS
from orch_model.services.rollouts import update_state
from orch_proto.control_pb2 import ObjectEvent
from orch_proto.objects_pb2 import Config, Network, Node, Secret, Service, Task
from orch_proto.types_pb2 import TaskStatus, UpdateState


def swarm_events(change: Event, time_unix_ms: int) -> list[ObjectEvent]:
    """Returns the Docker Swarm events, such as create, update or remove, for a committed change to an object.

    For a task, they are the "start" and "die" events of its container.
    """
    if isinstance(change.new, Task):
        return _container_events(change.old.status if isinstance(change.old, Task) else TaskStatus(), change.new)
    event = _event_of(change) if change.kind in (Service, Node, Network, Secret, Config) else None
    if event is None:
        return []
    event.time_unix_ns = time_unix_ms * 10**6
    return [event]


def _container_events(old: TaskStatus, task: Task) -> list[ObjectEvent]:
    container = task.status.container
    events = []
    if container.started_at_unix_ms and not old.container.started_at_unix_ms:
        events.append(container_event(task, task.status, "start", container.started_at_unix_ms))
    if container.started_at_unix_ms and old.state <= task_states.RUNNING < task.status.state:
        ended_ms = container.finished_at_unix_ms or task.status.timestamp_unix_ms
        events.append(container_event(task, task.status, "die", ended_ms))
    return events


def _event_of(change: Event) -> ObjectEvent | None:
    old, new = (item if item is not None and _is_visible(item) else None for item in (change.old, change.new))
    item = new or old
    if item is None:
        return None
    event = ObjectEvent(kind=SCHEMA[change.kind].number, id=item.id, name=name_of(item))
    if old is None or new is None:
        event.action = "create" if old is None else "remove"
        return event
    if isinstance(old, Service) and isinstance(new, Service) and _only_records_differ(old, new):
        return None
    event.action = "update"
    before, after = _tracked_values(old), _tracked_values(new)
    for suffix, values, others in (("old", before, after), ("new", after, before)):
        event.attributes.update({f"{key}.{suffix}": value for key, value in values.items() if value != others.get(key)})
    return event


def _only_records_differ(old: Service, new: Service) -> bool:
    has_new_records = any(getattr(old, name) != getattr(new, name) for name in RECORD_FIELDS)
    return has_new_records and (old.spec, _tracked_values(old)) == (new.spec, _tracked_values(new))


def _is_visible(item: StoreObject) -> bool:
    """Returns whether an object is visible to Docker clients. Objects that are being removed are hidden."""
    if isinstance(item, Secret | Config):
        return not is_obsolete(item)
    if isinstance(item, Service) and is_standalone(item):
        return False
    return not (isinstance(item, Service | Network) and item.pending_delete)


def _tracked_values(item: StoreObject) -> dict[str, str]:
    values = {}
    if isinstance(item, Node):
        values = {"availability": node_availability(item), "role": node_role(item), "state": node_state(item)}
    elif isinstance(item, Service):
        values = {"image": item.spec.task.container.image, "replicas": str(item.spec.mode.replicated.replicas)}
        if update_state(item):
            values["updatestate"] = enum_word(UpdateState, update_state(item))
    if error := getattr(item, "reconcile_error", ""):
        values[RECONCILE_ERROR_ATTRIBUTE] = error
    return values
