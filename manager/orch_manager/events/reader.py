"""Serves `Control.Events` and `Control.ObjectEvents` from a manager's event store."""

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator, Sequence
from contextlib import aclosing, closing
from functools import partial
from typing import Final
from weakref import WeakValueDictionary

from orch_manager.clock import Clock
from orch_manager.events import gaps
from orch_manager.events.database import ALL_TIERS, NOTABLE_TIERS, TEAM_BUDGET, EventDatabase
from orch_manager.events.recorder import PAGE_EVENTS, EventRecorder
from orch_manager.state.queries import labels_of, name_of
from orch_manager.store.schema import StoreObject
from orch_manager.store.store import Store
from orch_model.access.teams import starts_with_team
from orch_model.events import EVENT_FILTERS, passes_filters
from orch_model.prune_filters import has_label
from orch_proto import defaults
from orch_proto.control_pb2 import EVENT_TIER_DETAILS, ClusterEvent, EventsRequest, ObjectEvent, ObjectEventsRequest
from orch_proto.objects_pb2 import Node, Service, Stack
from orch_proto.types_pb2 import OBJECT_KIND_CLUSTER, OBJECT_KIND_NODE, OBJECT_KIND_TASK
from orch_rpc.authorization import current_call
from orch_rpc.errors import InvalidArgument, Unavailable

#: How long a stream that follows new events waits after a change, so that it reads several changes together.
_BATCH_S: Final = 0.05
#: How long after its timestamp an event may still be committed.
_LATE_S: Final = 1.0
#: How many extra events are read from the database, because `_Selection.shows` may filter some out.
_SPARE_CANDIDATES: Final = 10
_KINDS: Final = {"stack": Stack, "service": Service, "node": Node}


class _Selection:
    """The filter for one events request: what the request asks for, limited to what its caller may see.

    Most of the filter is an SQL condition, which `read` applies. `shows` applies the rest to each event.
    """

    def __init__(self, store: Store, request: EventsRequest, condition: str) -> None:
        if sum(len(each.values) for each in request.filters) > defaults.FILTER_SEARCHES:
            raise InvalidArgument("cannot filter", f"the limit is {defaults.FILTER_SEARCHES} values")
        self._store = store
        self._request = request
        self._team = current_call().caller.team
        self._values: list[object] = []
        self._wanted: dict[str, set[str]] = {}
        self.since_unix_ms = request.since_unix_ms
        for each in request.filters:
            if each.key not in EVENT_FILTERS:
                advice = f"the filters are {', '.join(EVENT_FILTERS)}"
                raise InvalidArgument("cannot filter", f"events have no filter '{each.key}'", advice)
            self._wanted.setdefault(each.key, set()).update(each.values, self._names(each.key, each.values))
        self._where = " AND ".join([condition, *self._conditions()])
        self._column = self._column_to_search()
        tiers = NOTABLE_TIERS if request.min_level else ALL_TIERS
        self._parts = [f"tier = {tier}" for tier in tiers]
        if self._column == "owner":
            owners = ("''", self._bind(TEAM_BUDGET + self._team))
            self._parts = [f"{part} AND owner = {owner}" for part in self._parts for owner in owners]

    def _column_to_search(self) -> str:
        """Returns the indexed column of the events table that probably narrows this request's search the most.

        If a team filters for a name that is not its own, the search is by owner, so that it reads no event of that
        name.
        """
        for key in ("service", "stack"):
            names = self._wanted.get(key)
            if names and (not self._team or all(starts_with_team(name, self._team) for name in names)):
                return key
        if self._team:
            return "owner"
        return "node" if self._wanted.get("node") else "tier"

    def _conditions(self) -> Iterator[str]:
        yield f"level >= {self._request.min_level:d}"
        if self._request.until_unix_ms:
            yield f"+time <= {self._request.until_unix_ms}"
        for key, values in self._wanted.items():
            if key in _KINDS:
                yield f"{key} IN ({', '.join(map(self._bind, values))})"
            elif key in ("id", "name"):
                rows = ", ".join(f"({self._bind(value)})" for value in values) or "(NULL)"
                matches = "instr(id, column1) = 1" if key == "id" else "instr(name, column1) > 0"
                yield f"EXISTS (SELECT 1 FROM (VALUES {rows}) WHERE {matches})"
        if self._team:  # nodes and the cluster have no owner
            yield f"+owner IN ('', {self._bind(TEAM_BUDGET + self._team)})"

    def _bind(self, value: str) -> str:
        """Adds `value` to the query's parameters, and returns its SQL placeholder, such as `?3`."""
        self._values.append(value)
        return f"?{len(self._values)}"

    def _names(self, key: str, references: Iterable[str]) -> list[str]:
        """Resolves the ID prefixes and host names in a stack, service or node filter to the objects' names.

        This is needed because events are stored by name. Only existing objects are found.
        """
        items: Sequence[StoreObject] = self._store.all(_KINDS[key]) if key in _KINDS else ()
        # An exact name wins over the start of an ID, and an empty reference would match every ID.
        starts = tuple(set(references).difference(map(name_of, items), [""]))
        return [
            name_of(item)
            for item in items
            if item.id.startswith(starts) or (isinstance(item, Node) and item.description.hostname in starts)
        ]

    def read(
        self, database: EventDatabase, after: int, until: int, limit: int, *, newest_first: bool = False
    ) -> list[ClusterEvent]:
        """Returns up to `limit` events that match the SQL condition, after position `after` and up to `until`.

        The caller must still check each event with `shows`.
        """
        where = f"position > {after} AND position <= {until} AND +time >= {self.since_unix_ms} AND {self._where}"
        return database.read(where, self._values, self._parts, limit, by=self._column, newest_first=newest_first)

    def shows(self, event: ClusterEvent) -> bool:
        """Returns whether the caller may see an event, and the event passes the filters that SQL does not apply."""
        if self._team not in ("", event.team) and event.kind not in (OBJECT_KIND_NODE, OBJECT_KIND_CLUSTER):
            return False
        if not passes_filters(event, self._wanted):
            return False
        if "label" not in self._wanted:
            return True
        # A task's events are stored without labels, so those of its service apply.
        services = self._store.find(Service, name=event.attributes["service"]) if event.kind == OBJECT_KIND_TASK else []
        labels = labels_of(services[0]) if services else event.labels
        return all(has_label(labels, value) for value in self._wanted["label"])

    def misses(self, gap: ClusterEvent) -> bool:
        """Returns whether a gap in the event history may hide events that this request would have selected."""
        budget = gap.gap.budget
        is_earlier = gap.timestamp_unix_ms < self.since_unix_ms
        is_later = self._request.until_unix_ms and self._request.until_unix_ms < gap.gap.since_unix_ms
        if is_earlier or is_later:
            return False
        if budget.tier == EVENT_TIER_DETAILS and self._request.min_level:
            return False
        if not budget.owner:
            return True
        if self._team and budget.owner != TEAM_BUDGET + self._team:
            return False
        stacks = self._wanted.get("stack")
        return not stacks or any(starts_with_team(name, budget.owner.removeprefix(TEAM_BUDGET)) for name in stacks)


class EventReader:
    """Serves the API's event streams from this manager's `recorder`. `node_id` is this manager's node."""

    def __init__(self, store: Store, recorder: EventRecorder, clock: Clock, node_id: str) -> None:
        self._store = store
        self._recorder = recorder
        self._clock = clock
        self._node_id = node_id
        self._caller_locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    async def events(self, request: EventsRequest, condition: str = "TRUE") -> AsyncGenerator[ClusterEvent]:
        """Yields the selected past events, then an end marker, and then, with `request.follow`, new events.

        The marker is an event without an action, which carries the position reached.

        Args:
            request: selects the events.
            condition: narrows the selection, in SQL.

        Raises:
            InvalidArgument: a filter is not valid.
            Unavailable: the manager is stopping.
        """
        selection = _Selection(self._store, request, condition)
        recorder = self._recorder
        with closing(self._store.signal()) as signal:
            end = await recorder.flush()
            if request.until_position:  # the caller is another manager, which is filling a gap in its own history
                end = min(end, request.until_position)
            after = request.after_position
            if after > end and not request.until_position:  # the cluster was restored, or this manager is stale
                yield gaps.missing(end, self._clock.unix_ms(), after_position=end)
            wants_past = bool(after or request.since_unix_ms or request.last or not request.follow)
            if after > end or not wants_past:
                after = end
            if not request.until_position:
                await recorder.wait_for_copies(after)
            if request.last:
                after = await self._start_of_last(selection, after, end, request.last)
            is_past = True
            while True:
                async for event in self._between(selection, after, end, seek=is_past and not request.last):
                    yield event
                if is_past:
                    yield ClusterEvent(position=end)
                    if selection.since_unix_ms <= self._clock.unix_ms():
                        # new events may have earlier timestamps, if the leader's clock is behind
                        selection.since_unix_ms = 0
                left_s = (request.until_unix_ms - self._clock.unix_ms()) / 1000 + _LATE_S
                if not request.follow or (request.until_unix_ms and left_s <= 0):
                    return
                await signal.wait(left_s if request.until_unix_ms else None)
                if signal.closed:
                    raise Unavailable("the event stream was interrupted", "the manager is stopping", "try again")
                await asyncio.sleep(_BATCH_S)
                is_past = False
                after = end
                end = await recorder.flush()
                await recorder.wait_for_copies(after)

    async def _search[T](self, function: Callable[[EventDatabase], T]) -> T:
        """Runs a query in the event database's thread, and allows each API caller only one query at a time.

        A caller that hangs up still has to wait for its running query, so that no caller can flood the thread.
        """
        lock = self._caller_locks.setdefault(current_call().caller.id, asyncio.Lock())
        await lock.acquire()
        search = asyncio.create_task(self._recorder.use(function))
        search.add_done_callback(lambda _: lock.release())
        return await asyncio.shield(search)

    async def _start_of_last(self, selection: _Selection, after: int, end: int, count: int) -> int:
        """Returns the position after which the last `count` selected events up to `end` begin.

        Returns `after` if there are fewer events than that.
        """
        while True:
            limit = min(count + _SPARE_CANDIDATES, PAGE_EVENTS)
            page = await self._search(partial(selection.read, after=after, until=end, limit=limit, newest_first=True))
            if not page:
                return after
            for event in filter(selection.shows, page):
                count -= 1
                if not count:
                    return event.position - 1
            end = page[-1].position - 1

    async def _between(
        self, selection: _Selection, after: int, end: int, *, seek: bool
    ) -> AsyncGenerator[ClusterEvent]:
        """Yields the selected events and gap markers after position `after` and up to `end`, in order.

        With `seek`, it first uses the index of times to skip the events before the selection's start time.
        """

        def read(database: EventDatabase) -> tuple[list[ClusterEvent], list[ClusterEvent]]:
            since_ms = selection.since_unix_ms if seek else 0
            start = max(after, database.first_position(since_ms, end + 1) - 1) if since_ms else after
            return selection.read(database, start, end, PAGE_EVENTS), database.gaps()

        while after < end:
            page, all_gaps = await self._search(read)
            reached = page[-1].position if page else end
            found = [event for event in page if selection.shows(event)]
            for gap in all_gaps:
                gap.position = min(gap.position, end)
                is_on_page = after < gap.position <= reached and gap.gap.after_position < end
                if is_on_page and selection.misses(gap):
                    found.append(gap)
            for event in sorted(found, key=lambda event: event.position):
                yield event
            after = reached
            seek = False

    async def object_events(self, request: ObjectEventsRequest) -> AsyncGenerator[ObjectEvent]:
        """Yields the cluster's events in the form that Docker Swarm has for `docker events`.

        Without `request.follow`, they include the starts and ends of this node's containers.
        """
        since_ms = (request.since_unix_ns + 10**6 - 1) // 10**6
        stored = EventsRequest(since_unix_ms=max(since_ms, 1), follow=request.follow)
        condition = f"swarm NOT IN (0, {OBJECT_KIND_TASK})" if request.follow else "swarm != 0"
        async with aclosing(self.events(stored, condition)) as events:
            async for event in events:
                if event.HasField("gap"):
                    time_ns, reason = event.timestamp_unix_ms * 10**6, {"reason": event.reason}
                    yield ObjectEvent(time_unix_ns=time_ns, kind=event.kind, action=event.action, attributes=reason)
                for each in event.swarm_events:
                    if each.kind != OBJECT_KIND_TASK or each.task.node_id == self._node_id:
                        yield each
