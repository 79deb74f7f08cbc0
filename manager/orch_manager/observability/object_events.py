"""Records changes to services, nodes, networks, secrets and configs as Swarm's events."""

from __future__ import annotations

import asyncio
from contextlib import closing
from typing import Final

from orch_manager.errors import translate_errors
from orch_manager.state.queries import labels_of, name_of
from orch_manager.store.changes import Event
from orch_manager.store.schema import SCHEMA, StoreObject
from orch_manager.store.store import Store
from orch_manager.store.watch import Resync
from orch_model.enums import enum_word
from orch_model.event_history import EventHistory
from orch_model.labels import NAMESPACE_LABEL, is_listed
from orch_model.nodes import node_availability, node_role, node_state
from orch_model.services.modes import is_standalone
from orch_proto.control_pb2 import ObjectEvent
from orch_proto.objects_pb2 import Config, Network, Node, Secret, Service
from orch_proto.types_pb2 import UpdateState
from orch_rpc.errors import OrchError
from orch_support import loggers

_log = loggers.get("manager")
_RETRY_S: Final = 0.1


async def record_object_events(store: Store, history: EventHistory) -> None:
    """Records events until cancelled."""
    with closing(history):
        await _catch_up(store)
        with store.watch(Service, Node, Network, Secret, Config) as watch:
            async for change in watch:
                try:
                    if not isinstance(change, Resync) and (event := _event_of(change)):
                        history.add(event)
                except Exception as error:  # every manager would fail on the same object
                    _log.exception("event.dropped", error)


async def _catch_up(store: Store) -> None:
    """Waits until the store has replayed the Raft log, whose changes would otherwise appear to happen now."""
    while True:
        try:
            with translate_errors("cannot record events"):
                await store.read_barrier()
        except OrchError:
            await asyncio.sleep(_RETRY_S)
        else:
            return


def _event_of(change: Event) -> ObjectEvent | None:
    old, new = (item if item is not None and _is_visible(item) else None for item in (change.old, change.new))
    item = new or old
    if item is None:
        return None
    stack = labels_of(item).get(NAMESPACE_LABEL, "") if getattr(item, "stack_id", "") else ""
    event = ObjectEvent(kind=SCHEMA[change.kind].number, id=item.id, name=name_of(item), stack=stack)
    if old is None or new is None:
        event.action = "create" if old is None else "remove"
        return event
    if isinstance(old, Service) and isinstance(new, Service) and _only_outcome_differs(old, new):
        return None
    event.action = "update"
    before, after = _tracked_values(old), _tracked_values(new)
    for suffix, values, others in (("old", before, after), ("new", after, before)):
        event.attributes.update({f"{key}.{suffix}": value for key, value in values.items() if value != others.get(key)})
    return event


def _only_outcome_differs(old: Service, new: Service) -> bool:
    is_judged = (old.outcome, old.has_run) != (new.outcome, new.has_run)
    return is_judged and (old.spec, _tracked_values(old)) == (new.spec, _tracked_values(new))


def _is_visible(item: StoreObject) -> bool:
    """Returns whether an object is visible to Docker clients. Objects that are being removed are hidden."""
    if isinstance(item, Secret | Config):
        return is_listed(item)
    if isinstance(item, Service) and is_standalone(item):
        return False
    return not (isinstance(item, Service | Network) and item.pending_delete)


def _tracked_values(item: StoreObject) -> dict[str, str]:
    values = {}
    if isinstance(item, Node):
        values = {"availability": node_availability(item), "role": node_role(item), "state": node_state(item)}
    elif isinstance(item, Service):
        values = {"image": item.spec.task.container.image, "replicas": str(item.spec.mode.replicated.replicas)}
        if item.update_status.state:
            values["updatestate"] = enum_word(UpdateState, item.update_status.state)
    if fault := getattr(item, "fault", ""):
        values["fault"] = fault
    return values
