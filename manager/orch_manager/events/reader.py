"""Serves `Control.Events` and `Control.ObjectEvents` from a manager's event store."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Iterable, Sequence
from contextlib import aclosing, closing
from functools import partial
from typing import Final

from orch_manager.authorization.ownership import covers_name
from orch_manager.clock import Clock
from orch_manager.events.database import TIERS, EventDatabase, first_word, gap_event
from orch_manager.events.recorder import PAGE_EVENTS, EventRecorder
from orch_manager.state.queries import label_matches, labels_of, name_of
from orch_manager.store.schema import StoreObject, kind_of_number
from orch_manager.store.store import Store
from orch_model.access.stack_prefix import prefix_covers
from orch_proto import defaults
from orch_proto.control_pb2 import ClusterEvent, EventsRequest, ObjectEvent, ObjectEventsRequest
from orch_proto.objects_pb2 import Node, Service, Stack
from orch_proto.types_pb2 import OBJECT_KIND_CLUSTER, OBJECT_KIND_NODE, OBJECT_KIND_TASK
from orch_rpc.authorization import current_call
from orch_rpc.errors import InvalidArgument, Unavailable

#: How long a follower lets changes gather.
_BATCH_S: Final = 0.05
#: How long after its time an event may still be committed.
_LATE_S: Final = 1.0
_OWNERS: Final = {"stack": Stack, "service": Service, "node": Node}
_KEYS: Final = ("id", "name", "label", *_OWNERS)


class _Selection:
    """The events that a request asks for and that its caller may see. Most of it is a condition in SQL."""

    def __init__(self, store: Store, request: EventsRequest, condition: str) -> None:
        if sum(len(each.values) for each in request.filters) > defaults.FILTER_SEARCHES:
            raise InvalidArgument("cannot filter", f"the limit is {defaults.FILTER_SEARCHES} values")
        self._store, self._request, self._prefix = store, request, current_call().caller.stack_prefix
        self._values: list[object] = []
        self._wanted: dict[str, set[str]] = {}
        self.since_unix_ms = request.since_unix_ms
        for each in request.filters:
            if each.key not in _KEYS:
                advice = f"the filters are {', '.join(_KEYS)}"
                raise InvalidArgument("cannot filter", f"events have no filter '{each.key}'", advice)
            self._wanted.setdefault(each.key, set()).update(each.values, self._names(each.key, each.values))
        conditions = [condition, f"level >= {request.min_level:d}", f"+time <= {request.until_unix_ms or 2**62}"]
        for key, values in self._wanted.items():
            if key in _OWNERS:
                conditions.append(f"{key} IN ({self._marks(values)})")
            elif key != "label":
                found = f"instr({key}, column1) {'= 1' if key == 'id' else '> 0'}"
                conditions.append(f"EXISTS (SELECT 1 FROM (VALUES {self._marks(values, '({})')}) WHERE {found})")
        if self._prefix:
            budgets = self._marks(tier + word for tier in TIERS for word in ("", first_word(self._prefix)))
            conditions.append(f"budget IN ({budgets})")
            conditions.append(f"(budget = tier OR instr(ifnull(stack, name), {self._marks([self._prefix])}) = 1)")
        self._where = " AND ".join(conditions)

    def _names(self, key: str, references: Iterable[str]) -> list[str]:
        """Returns the names of the existing objects that IDs or hostnames refer to. Events are stored by name."""
        items: Sequence[StoreObject] = self._store.all(_OWNERS[key]) if key in _OWNERS else ()
        starts = tuple(set(references).difference(map(name_of, items), [""]))
        return [
            name_of(item)
            for item in items
            if item.id.startswith(starts) or (isinstance(item, Node) and item.description.hostname in starts)
        ]

    def _marks(self, values: Iterable[str], form: str = "{}") -> str:
        start = len(self._values)
        self._values += values
        return ", ".join(form.format(f"?{n + 1}") for n in range(start, len(self._values))) or form.format("NULL")

    def read(self, after: int, until: int, limit: int, database: EventDatabase) -> list[ClusterEvent]:
        """Returns a page of candidates, as `EventDatabase.read` does."""
        where = f"position > {after} AND position <= {until} AND +time >= {self.since_unix_ms} AND {self._where}"
        return database.read(where, self._values, "tc" if self._request.min_level else "dtc", limit)

    def shows(self, event: ClusterEvent) -> bool:
        """Returns whether a candidate is visible and has the labels."""
        if self._prefix and event.kind not in (OBJECT_KIND_NODE, OBJECT_KIND_CLUSTER):
            if stack := event.attributes.get("stack"):
                if not prefix_covers(self._prefix, stack):
                    return False
            elif not covers_name(self._store, self._prefix, kind_of_number(event.kind), event.object_name):
                return False
        if "label" not in self._wanted:
            return True
        services = self._store.find(Service, name=event.attributes["service"]) if event.kind == OBJECT_KIND_TASK else []
        labels = labels_of(services[0]) if services else event.labels
        return any(label_matches(labels, value) for value in self._wanted["label"])

    def misses(self, gap: ClusterEvent) -> bool:
        """Returns whether a gap may hide selected events."""
        tier, word = gap.gap.budget[:1], gap.gap.budget[1:]
        owners = [[self._prefix] if self._prefix else [], self._wanted.get("stack", ())] if word else []
        return (
            self.since_unix_ms <= gap.timestamp_unix_ms
            and gap.gap.since_unix_ms <= (self._request.until_unix_ms or gap.gap.since_unix_ms)
            and not (tier == "d" and self._request.min_level)
            and all(word in map(first_word, names) for names in owners if names)
        )


class EventReader:
    """Streams the events in `recorder`. `node_id` is this manager's node."""

    def __init__(self, store: Store, recorder: EventRecorder, clock: Clock, node_id: str) -> None:
        self._store = store
        self._recorder = recorder
        self._clock = clock
        self._node_id = node_id

    async def events(self, request: EventsRequest, condition: str = "TRUE") -> AsyncGenerator[ClusterEvent]:
        """Yields the past events, one without an action that carries the position reached, and then new events.

        Args:
            request: selects the events.
            condition: narrows the selection, in SQL.

        Raises:
            InvalidArgument: a filter is not valid.
            Unavailable: the manager is stopping.
        """
        selection, recorder = _Selection(self._store, request, condition), self._recorder
        with closing(self._store.signal()) as signal:
            end = await recorder.flush()
            end, after = min(end, request.until_position or end), request.after_position
            if after > end and not request.until_position:  # the cluster was restored, or this manager is stale
                yield gap_event(end, end, 0, self._clock.unix_ms())
            if after > end or (request.follow and not (after or request.since_unix_ms or request.last)):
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
                        selection.since_unix_ms = 0  # the leader's clock may be behind
                left_s = (request.until_unix_ms - self._clock.unix_ms()) / 1000 + _LATE_S
                if not request.follow or (request.until_unix_ms and left_s <= 0):
                    return
                await signal.wait(left_s if request.until_unix_ms else None)
                if signal.closed:
                    raise Unavailable("the event stream was interrupted", "the manager is stopping", "try again")
                await asyncio.sleep(_BATCH_S)
                after, end, is_past = end, await recorder.flush(), False
                await recorder.wait_for_copies(after)

    async def _start_of_last(self, selection: _Selection, after: int, end: int, count: int) -> int:
        """Returns the position that `count` selected events follow."""
        while page := await self._recorder.use(partial(selection.read, after, end, -min(count + 10, PAGE_EVENTS))):
            for event in filter(selection.shows, page):
                if not (count := count - 1):
                    return event.position - 1
            end = page[-1].position - 1
        return after

    async def _between(
        self, selection: _Selection, after: int, end: int, *, seek: bool
    ) -> AsyncGenerator[ClusterEvent]:
        """Yields the selected events and gaps after one position and up to another."""

        def read(database: EventDatabase) -> tuple[list[ClusterEvent], list[ClusterEvent]]:
            since_ms = selection.since_unix_ms if seek else 0
            start = max(after, database.first_position(since_ms, end + 1) - 1) if since_ms else after
            return selection.read(start, end, PAGE_EVENTS, database), database.gaps()

        while after < end:
            page, gaps = await self._recorder.use(read)
            reached = page[-1].position if page else end
            found = [event for event in page if selection.shows(event)]
            for gap in gaps:
                gap.position = min(gap.position, end)
                if after < gap.position <= reached and gap.gap.after_position < end and selection.misses(gap):
                    found.append(gap)
            for event in sorted(found, key=lambda event: event.position):
                yield event
            after, seek = reached, False

    async def object_events(self, request: ObjectEventsRequest) -> AsyncGenerator[ObjectEvent]:
        """Yields Swarm's events. Past ones include the starts and ends of this node's containers."""
        stored = EventsRequest(since_unix_ms=max(1, -(-request.since_unix_ns // 10**6)), follow=request.follow)
        condition = f"swarm NOT IN (0, {OBJECT_KIND_TASK})" if request.follow else "swarm"
        async with aclosing(self.events(stored, condition)) as events:
            async for event in events:
                if event.HasField("gap"):
                    time_ns, reason = event.timestamp_unix_ms * 10**6, {"reason": event.reason}
                    yield ObjectEvent(time_unix_ns=time_ns, kind=event.kind, action=event.action, attributes=reason)
                for each in event.swarm_events:
                    if each.kind != OBJECT_KIND_TASK or each.task.node_id == self._node_id:
                        yield each
