"""Serves `Control.List`: lists the objects of a kind, oldest first, with optional pagination."""

import re
import secrets
from bisect import bisect_right
from collections import deque
from typing import Final

from orch_manager.authorization.ownership import visible_matches
from orch_manager.state.census import NO_TASKS, Census
from orch_manager.state.queries import Predicate, candidates, kind_of, redacted
from orch_manager.state.stored_values import hide_from_readers, may_have_stored_values
from orch_manager.store.schema import Kind, StoreObject
from orch_manager.store.store import Store
from orch_manager.store.tables import StoreReader
from orch_proto import defaults
from orch_proto.control_pb2 import ListRequest, ListResponse
from orch_proto.objects_pb2 import Object, Stack
from orch_rpc.authorization import current_call
from orch_rpc.batching import by_size
from orch_rpc.caller_categories import is_reader
from orch_rpc.errors import InvalidArgument, ResourceExhausted

_TIME_DIGITS: Final = 19
#: A page token: the random name of a listing, and the position of the last object that was sent.
_TOKEN: Final = re.compile(r"([0-9a-f]{8}):([0-9]{19}.+)")
#: How many paginated listings have their sort order cached between pages. The others are sorted again.
_OPEN_LISTS: Final = 8
#: A random prefix for the list revisions that this process hands out. A Raft index alone would be ambiguous, because
#: indexes repeat after a restore and in another cluster.
_EPOCH: Final = secrets.token_hex(8)
_REVISION: Final = re.compile(r"([^:]+):([0-9]{1,19})")


class Lister:
    """Answers `List` requests page by page, in the store's worker threads.

    A page token contains the position of the last object that was sent, so any manager can serve the next page.
    """

    def __init__(self, store: Store, census: Census) -> None:
        self._store = store
        self._census = census
        #: The cache of sort orders: the name and the sorted positions of each recent listing with several pages.
        self._open: deque[tuple[str, list[str]]] = deque(maxlen=_OPEN_LISTS)

    def answer(self, request: ListRequest) -> ListResponse:
        """Returns one page of the objects that match the request and that the caller may see.

        Raises:
            InvalidArgument: a filter or the page token is not valid.
            ResourceExhausted: the list needs several messages, and the caller did not ask for pages.
        """
        store = self._store
        response = ListResponse(index=self._store.index)
        if request.HasField("changed_since"):
            response.revision = f"{_epoch(store)}:{store.index}"
            if response.revision == request.changed_since:
                return response
        kind = kind_of(request.kind)
        matches = visible_matches(store, request.filters)
        if request.task_counts:
            census = self._census.by_service()
            for item in filter(matches, candidates(store, kind, request.filters)):
                response.task_counts[item.id].CopyFrom(census.get(item.id, NO_TASKS).counts)
            return response
        name, after = _parse_token(request.page_token)
        order = self._open_orders().get(name)
        if not order:
            order = sorted(map(_position, self._select(request, kind, matches, response)))
        rest = (store.get(kind, order[at][_TIME_DIGITS:]) for at in range(bisect_right(order, after), len(order)))
        # Filter later pages again, because their request may differ from the one that the cached order was built for.
        items = (item for item in rest if item is not None and (not after or matches(item)))
        limit_bytes = defaults.LIST_PAGE_BYTES if request.paged else defaults.RESPONSE_BYTES
        views = ((item, view_of(store, item, brief=request.brief)) for item in items)
        page = next(by_size(views, lambda pair: pair[1].ByteSize(), limit_bytes), [])
        response.objects.extend(view for _, view in page)
        if not page:
            return response
        last_item, _ = page[-1]
        if _position(last_item) < order[-1]:
            if not request.paged:
                reason = f"they exceed the limit of {limit_bytes} bytes for one response"
                advice = "set `paged` in the request, or add a filter"
                raise ResourceExhausted("cannot list the objects", reason, advice)
            if name not in self._open_orders():
                name = secrets.token_hex(4)
                self._open.append((name, order))
            response.next_page_token = f"{name}:{_position(last_item)}"
        return response

    def _open_orders(self) -> dict[str, list[str]]:
        return dict(self._open.copy())  # Copy the deque first, because another thread may append to it meanwhile.

    def _select(self, request: ListRequest, kind: Kind, matches: Predicate, into: ListResponse) -> list[StoreObject]:
        """Returns the objects that a `List` request selects, across all of its pages.

        For a client that keeps a cache (`changed_since`), it returns only the objects that have changed. It then also
        writes to the response `into` either the IDs to drop from that cache, or the IDs of all objects that still
        match.
        """
        store = self._store
        revision = _REVISION.fullmatch(request.changed_since)
        if revision and not into.revision.startswith(f"{revision[1]}:"):  # It is from another epoch.
            revision = None
        since = int(revision[2]) if revision else -1
        # Team members get no delta. It would reveal the IDs of other owners' objects, and would miss a network that has
        # become visible by being shared.
        changes = None if current_call().caller.team else store.changes_since(since)
        if changes is not None:
            written = {change.object_id for change in changes if change.kind is kind}
            stored = (store.get(kind, key) for key in written)
            items = [item for item in stored if item is not None and matches(item)]
            into.is_delta = True
            into.removed_ids.extend(written.difference(item.id for item in items))
            return items
        items = list(filter(matches, candidates(store, kind, request.filters)))
        if into.revision and not request.page_token:
            into.ids.extend(position[_TIME_DIGITS:] for position in sorted(map(_position, items)))
        return [item for item in items if item.meta.version_index > since] if revision else items


def _epoch(reader: StoreReader) -> str:
    """Returns the prefix of the current caller's list revisions.

    A reader's prefix changes when a stack gets its first stored variable. The reader's cache is then replaced, because
    it has values that are now hidden, in objects that may not have changed.
    """
    if not is_reader(current_call().caller):
        return _EPOCH
    hidden = frozenset(stack.id for stack in reader.all(Stack) if stack.has_stored_variables)
    return f"{_EPOCH}{hash(hidden):x}"


def view_of(reader: StoreReader, item: StoreObject, *, brief: bool) -> Object:
    """Returns an object as the API shows it to the current caller, with its secrets redacted.

    With `brief`, the bulky fields of tasks and configs are also omitted; see `ListRequest.brief`.
    """
    view = redacted(item)
    if is_reader(current_call().caller) and may_have_stored_values(reader, item):
        hide_from_readers(reader, view)
    if not brief or not (view.HasField("task") or view.HasField("config")):
        return view
    if view.HasField("config"):
        view.config.spec.ClearField("data")
    else:
        container = view.task.spec.container
        for name in ("env", "entrypoint", "args", "labels", "oci_annotations"):
            container.ClearField(name)
    # Return a fresh copy, because a protobuf message keeps the memory of cleared fields until it is freed.
    return Object.FromString(view.SerializeToString())


def _position(item: StoreObject) -> str:
    """Returns an object's sort key in a listing: its zero-padded creation time, followed by its ID.

    The key is a string because sorting strings holds the GIL for a fraction of the time that tuples need.
    """
    return f"{item.meta.created_at_unix_ms:0{_TIME_DIGITS}}{item.id}"


def _parse_token(token: str) -> tuple[str, str]:
    if not token:
        return "", ""
    match = _TOKEN.fullmatch(token)
    if match is None:
        raise InvalidArgument("cannot list the objects", "the page token is not valid", "start again without one")
    return match[1], match[2]
