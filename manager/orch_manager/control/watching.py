"""Serves `Control.Watch`: a snapshot of the objects, an end marker, then every change."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from typing import Final

from orch_manager.authorization.ownership import visible_matches
from orch_manager.control.listing import view_of
from orch_manager.control.threads import in_thread
from orch_manager.state.queries import kind_of
from orch_manager.state.task_states import node_is_up
from orch_manager.store.changes import Action
from orch_manager.store.schema import API_KINDS, Kind, StoreObject
from orch_manager.store.store import Store
from orch_manager.store.tables import StoreReader
from orch_manager.store.watch import Resync
from orch_proto.control_pb2 import WatchAction, WatchEvent, WatchRequest
from orch_proto.objects_pb2 import Node, Object
from orch_rpc.batching import by_size
from orch_rpc.errors import Unavailable

#: About a hundred tasks, which hold up the event loop for a few milliseconds.
_BATCH_BYTES: Final = 64 * 1024
_ACTIONS: Final = {
    Action.CREATED: WatchAction.WATCH_ACTION_CREATED,
    Action.UPDATED: WatchAction.WATCH_ACTION_UPDATED,
    Action.DELETED: WatchAction.WATCH_ACTION_REMOVED,
}


async def watch(store: Store, request: WatchRequest) -> AsyncIterator[WatchEvent]:
    """Streams events until the client disconnects. The caller must pass a read barrier first.

    Raises:
        Unavailable: the client reads too slowly, or the manager is stopping.
    """
    kinds: Sequence[Kind] = [kind_of(number) for number in request.kinds] or API_KINDS
    is_selected = visible_matches(store, request.filters)

    def matches(item: StoreObject) -> bool:
        return not node_is_up(item) if request.down_nodes and isinstance(item, Node) else is_selected(item)

    def view(reader: StoreReader) -> list[StoreObject]:
        return [item for kind in kinds for item in reader.all(kind)]

    current, events = store.view_and_watch(view, *kinds)
    with events:
        index = store.index
        selected = await in_thread(store, lambda: [*filter(matches, current)])
        views = (view_of(item, brief=request.brief) for item in selected)
        if request.batched:
            for batch in by_size(views, Object.ByteSize, _BATCH_BYTES):
                yield WatchEvent(action=WatchAction.WATCH_ACTION_SNAPSHOT, objects=batch, index=index)
        else:
            for item in views:
                yield WatchEvent(action=WatchAction.WATCH_ACTION_SNAPSHOT, object=item, index=index)
        yield WatchEvent(action=WatchAction.WATCH_ACTION_SNAPSHOT_END, index=index)
        async for event in events:
            if isinstance(event, Resync):
                raise Unavailable(
                    "the watch was interrupted", "the changes were not read fast enough", "start a new watch"
                )
            item_now = event.new or event.old
            # Also match the old version, because the object's stack may have been deleted.
            if item_now is not None and (matches(item_now) or (event.old is not None and matches(event.old))):
                yield WatchEvent(
                    action=_ACTIONS[event.action], object=view_of(item_now, brief=request.brief), index=event.index
                )
    raise Unavailable("the watch was interrupted", "the manager is stopping", "start a new watch")
