"""Serves `Control.Watch`: a snapshot of the objects, an end marker, then every change."""

import asyncio
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from itertools import groupby
from operator import itemgetter
from typing import Final

from orch_manager.api.listing import view_of
from orch_manager.authorization.ownership import is_visible, visible_matches
from orch_manager.state.queries import candidates, kind_of
from orch_manager.store.changes import Action, Event
from orch_manager.store.request_threads import in_thread
from orch_manager.store.schema import API_KINDS, Kind, StoreObject
from orch_manager.store.store import Store
from orch_manager.store.watch import Resync
from orch_proto.control_pb2 import WatchAction, WatchEvent, WatchRequest
from orch_proto.objects_pb2 import Config, Service, Stack, Task
from orch_rpc.authorization import current_call
from orch_rpc.batching import by_size
from orch_rpc.caller_categories import is_reader
from orch_rpc.errors import Unavailable

#: The size of a batch is about a hundred tasks, which block the event loop for a few milliseconds.
_BATCH_BYTES: Final = 32 * 1024
_BATCH_EVENTS: Final = 100
_ACTIONS: Final = {
    Action.CREATED: WatchAction.WATCH_ACTION_CREATED,
    Action.UPDATED: WatchAction.WATCH_ACTION_UPDATED,
    Action.DELETED: WatchAction.WATCH_ACTION_REMOVED,
}


async def watch(store: Store, request: WatchRequest) -> AsyncIterator[WatchEvent]:
    """Streams the objects that match a request, an end-of-snapshot marker, and then every change to them.

    It runs until the client disconnects. The caller must pass a read barrier first.

    Raises:
        Unavailable: the client reads too slowly, or the manager is stopping.
    """
    kinds: Sequence[Kind] = [kind_of(number) for number in request.kinds] or API_KINDS
    matches = visible_matches(store, request.filters)

    def snapshot() -> tuple[int, list[StoreObject]]:
        index = store.index
        items: list[StoreObject] = []
        for kind in kinds:
            items += filter(matches, candidates(store, kind, request.filters))
        return index, items

    def messages(action: WatchAction.ValueType, items: Iterable[tuple[int, StoreObject]]) -> Iterator[WatchEvent]:
        views = ((index, view_of(store, item, brief=request.brief)) for index, item in items)
        if request.batched:
            for batch in by_size(views, lambda pair: pair[1].ByteSize(), _BATCH_BYTES):
                yield WatchEvent(action=action, objects=[view for _, view in batch], index=batch[-1][0])
        else:
            yield from (WatchEvent(action=action, object=view, index=index) for index, view in views)

    hides_values = is_reader(current_call().caller)
    watched = {*kinds, Stack} if hides_values else kinds
    with store.watch(*watched) as events:
        start, selected = await in_thread(store, snapshot)
        for message in messages(WatchAction.WATCH_ACTION_SNAPSHOT, ((start, item) for item in selected)):
            yield message
        selected.clear()  # Free the snapshot, because the watch may outlive these versions of the objects by days.
        yield WatchEvent(action=WatchAction.WATCH_ACTION_SNAPSHOT_END, index=start)
        async for first in events:
            changes = []
            for event in (first, *events.drain(_BATCH_EVENTS)):
                if isinstance(event, Resync):
                    raise Unavailable(
                        "the watch was interrupted", "the changes were not read fast enough", "start a new watch"
                    )
                if hides_values and event.index > start:
                    hidden = filter(matches, _newly_hidden(store, kinds, event))
                    changes += [(WatchAction.WATCH_ACTION_UPDATED, (event.index, item)) for item in hidden]
                # Also match the old version, because the object's stack may have been deleted.
                versions = [item for item in (event.new, event.old) if item is not None]
                if event.index <= start or event.kind not in kinds or not any(map(matches, versions)):
                    continue
                if is_visible(store, versions[0]):
                    changes.append((_ACTIONS[event.action], (event.index, versions[0])))
                else:  # The object has passed to another owner, so for this caller it is removed.
                    changes.append((WatchAction.WATCH_ACTION_REMOVED, (event.index, versions[-1])))
            for action, group in groupby(changes, key=itemgetter(0)):
                for message in messages(action, map(itemgetter(1), group)):
                    yield message
            await asyncio.sleep(0)
    raise Unavailable("the watch was interrupted", "the manager is stopping", "start a new watch")


def _newly_hidden(store: Store, kinds: Sequence[Kind], event: Event) -> Iterator[StoreObject]:
    """Yields the objects that look different to a reader because an event gives their stack its first stored variable.

    The objects that have changed with the event or after it are left out, because they have events of their own.
    """
    old, new = event.old, event.new
    if isinstance(old, Stack) and isinstance(new, Stack) and new.has_stored_variables and not old.has_stored_variables:
        for kind in kinds:
            if kind in (Service, Task, Config):
                yield from (item for item in store.find(kind, stack_id=new.id) if item.meta.version_index < event.index)
