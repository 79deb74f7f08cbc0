"""Change notifications, either as a queue of events or as a simple wake-up signal.

The store never waits for a watcher. If a queue overflows, its events are replaced by a `Resync` and the watcher must
read the state again.
"""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from types import TracebackType
from typing import Self, override

from orch_manager.store.changes import Event
from orch_manager.store.schema import KINDS, Kind
from orch_proto.defaults import WATCH_QUEUE_EVENTS


@dataclass(frozen=True, slots=True)
class Resync:
    """A notice that events were lost and the watcher must read the state again."""

    #: The next read sees at least this log index.
    index: int


#: How many events a watcher handles before it yields to other asyncio tasks. A single log entry can change thousands of
#: objects.
EVENTS_PER_ITERATION = 100


class Watch(AsyncIterator[Event | Resync]):
    """An ordered stream of the store's change events, which ends when it is closed or the store stops.

    Use it as a context manager, or call `close`. If the watcher falls too far behind, it gets a `Resync` and must read
    the state again. That read may already include later events; compare object versions to detect that.
    """

    def __init__(
        self,
        feed: ChangeFeed,
        kinds: frozenset[Kind],
        predicate: Callable[[Event], bool] | None,
        queue_events: int,
    ) -> None:
        self._feed = feed
        self._kinds = kinds
        self._predicate = predicate
        self._queue_events = queue_events
        self._queue: deque[Event | Resync] = deque()
        self._wake = asyncio.Event()
        self._closed = False

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, _type: type[BaseException] | None, _error: BaseException | None, _trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Stops receiving events. Queued events remain readable."""
        self._closed = True
        self._wake.set()
        self._feed.watches.discard(self)

    @override
    async def __anext__(self) -> Event | Resync:
        if self._queue and len(self._queue) % EVENTS_PER_ITERATION == 0:
            await asyncio.sleep(0)
        while not self._queue:
            if self._closed:
                raise StopAsyncIteration
            self._wake.clear()
            await self._wake.wait()
        return self._queue.popleft()

    @property
    def queued(self) -> int:
        """The number of events that are waiting."""
        return len(self._queue)

    def drain(self, limit: int | None = None) -> list[Event | Resync]:
        """Removes and returns the queued events, or the first `limit` of them, without waiting."""
        events: list[Event | Resync] = []
        with suppress(IndexError):  # The event loop may clear the queue while another thread drains it.
            while len(events) != limit:
                events.append(self._queue.popleft())
        return events

    def offer(self, events: Sequence[Event]) -> None:
        """Queues the events of one log entry that match this watch. Called by the feed."""
        matching = [event for event in events if event.kind in self._kinds]
        if self._predicate is not None:
            matching = list(filter(self._predicate, matching))
        if not matching:
            return
        # If a `Resync` is still unread, the watcher will see these changes when it reads the state again.
        is_behind = len(self._queue) == 1 and isinstance(self._queue[0], Resync)
        if is_behind or len(self._queue) + len(matching) > self._queue_events:
            self.resync(matching[-1].index)
        else:
            self._queue.extend(matching)
            self._wake.set()

    def resync(self, index: int) -> None:
        """Replaces the queued events with a `Resync`, which tells the watcher to read the state again."""
        self._queue.clear()
        self._queue.append(Resync(index))
        self._wake.set()


class ChangeSignal:
    """A cheap, coalescing notification that objects of certain kinds have changed."""

    def __init__(self, feed: ChangeFeed, kinds: frozenset[Kind]) -> None:
        self._feed = feed
        self._kinds = kinds
        self._changed: set[Kind] = set()
        #: Set by each change, for a caller that does not need to know its kind.
        self.wake = asyncio.Event()
        self.closed = False

    def take(self) -> frozenset[Kind]:
        """Returns the kinds of object that have changed since the last call, and resets the signal."""
        changed = frozenset(self._changed)
        self._changed.clear()
        self.wake.clear()
        return changed

    async def wait(self, timeout_s: float | None = None) -> frozenset[Kind]:
        """Waits for a change and returns the changed kinds. The result is empty after a timeout or `close`."""
        if self.closed:
            return self.take()
        try:
            async with asyncio.timeout(timeout_s):
                await self.wake.wait()
        except TimeoutError:
            return frozenset()
        return self.take()

    def close(self) -> None:
        """Stops receiving changes and wakes the waiter."""
        self.closed = True
        self._feed.signals.discard(self)
        self.wake.set()

    def notify(self, kinds: Iterable[Kind]) -> None:
        """Records that objects of these kinds changed, and wakes the waiter if it subscribed to any of them."""
        if relevant := self._kinds.intersection(kinds):
            self._changed.update(relevant)
            self.wake.set()


class ChangeFeed:
    """Distributes the store's committed change events to all open watches and signals."""

    def __init__(self) -> None:
        self.watches: set[Watch] = set()
        self.signals: set[ChangeSignal] = set()

    def watch(
        self,
        kinds: Iterable[Kind] = (),
        predicate: Callable[[Event], bool] | None = None,
        queue_events: int = WATCH_QUEUE_EVENTS,
    ) -> Watch:
        """Creates a watch on the given kinds, or on all kinds by default."""
        watch = Watch(self, frozenset(kinds) or frozenset(KINDS), predicate, queue_events)
        self.watches.add(watch)
        return watch

    def signal(self, kinds: Iterable[Kind] = ()) -> ChangeSignal:
        """Creates a signal for the given kinds, or for all kinds by default."""
        signal = ChangeSignal(self, frozenset(kinds) or frozenset(KINDS))
        self.signals.add(signal)
        return signal

    def publish(self, events: Sequence[Event]) -> None:
        """Delivers the change events of one log entry to all watches and signals."""
        for watch in self.watches:
            watch.offer(events)
        if self.signals:
            kinds = {event.kind for event in events}
            for signal in self.signals:
                signal.notify(kinds)

    def resync(self, index: int) -> None:
        """Notifies all subscribers that the whole state was replaced."""
        for watch in self.watches:
            watch.resync(index)
        for signal in self.signals:
            signal.notify(KINDS)

    def close(self) -> None:
        """Closes all watches and signals."""
        for watch in tuple(self.watches):
            watch.close()
        for signal in tuple(self.signals):
            signal.close()
