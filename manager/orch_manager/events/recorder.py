"""Records the events of the log entries that this manager applies, and copies missed events from other managers.

Applying an entry only queues it. Its events are derived later in a thread: when the log is quiet, when many entries are
waiting, or when somebody reads events.
"""

import asyncio
import sqlite3
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

from orch_manager.clock import Clock
from orch_manager.events import gaps
from orch_manager.events.database import EventDatabase
from orch_manager.events.derivation import EventDeriver, last_position
from orch_manager.members.peers import Peers
from orch_manager.members.view import members_of
from orch_manager.store.changes import Committed
from orch_manager.store.store import Store
from orch_proto import defaults
from orch_proto.control_pb2 import ClusterEvent, EventsRequest
from orch_proto.objects_pb2 import Cluster, Node, Service, Stack
from orch_rpc.errors import OrchError, Unavailable
from orch_support import loggers

_log = loggers.get("events")
#: Events are saved once the log has been quiet for `_PAUSE_S`, or at the latest after `_PAUSES` such intervals.
_PAUSE_S: Final = 1.0
_PAUSES: Final = 5
_EXPIRY_PERIOD_S: Final = 600.0
#: The backoff before the other managers are asked again for missing events. It doubles each time, because a gap that no
#: manager can fill may never close.
_FIRST_COPY_PAUSE_S: Final = 5.0
_LONGEST_COPY_PAUSE_S: Final = 120.0
#: The most store changes that may be queued for the thread. Beyond this, they are dropped and recorded as a gap.
_QUEUED_CHANGES: Final = 100_000
#: A queue with more changes than this is saved at once, because each change keeps an old version of an object in
#: memory.
_BATCH_CHANGES: Final = 1000
PAGE_EVENTS: Final = 500


@dataclass(frozen=True, slots=True)
class _Entry:
    index: int
    time_unix_ms: int
    transactions: Sequence[Committed] = ()
    #: Set if the log entries up to `index` were skipped: a new deriver that starts from the state at `index`.
    deriver: EventDeriver | None = None


class EventRecorder:
    """Derives events from the log entries that this manager applies, and stores them in its event database.

    Create it before the store starts, so that it sees the replayed log.

    Args:
        store: the cluster state.
        directory: where the events are kept.
        clock: the time source.
        peers: a client for the other managers, which is used to fill gaps, or None for a standalone manager.
    """

    def __init__(self, store: Store, directory: Path, clock: Clock, peers: Peers | None) -> None:
        self._store = store
        self._directory = directory
        self._clock = clock
        self._peers = peers
        self._thread = ThreadPoolExecutor(1, "events")
        self._database: EventDatabase | None = None
        self._deriver = EventDeriver()
        self._queue: list[_Entry] = []
        self._queued_changes = 0
        self._saving: asyncio.Task[None] | None = None
        self._has_new_gap = asyncio.Event()
        self._copied = asyncio.Event()
        self._copied.set()
        self._missing: list[ClusterEvent] = []
        store.on_applied = self._queue_entry

    def _queue_entry(self, index: int, transactions: Sequence[Committed] | None) -> None:
        """Queues an applied log entry, so that its events are derived later.

        `transactions` is None if the store has loaded a snapshot, which leaves a gap in the events. A queue that grows
        too long is dropped, and also becomes a gap.
        """
        self._queued_changes += sum(len(changes) for _, changes in transactions or ()) + 1
        if self._queued_changes > _QUEUED_CHANGES:
            self._queue, self._queued_changes = [], 0
            transactions = None
        if transactions is None:
            known = EventDeriver(
                [*self._store.all(Cluster), *self._store.all(Node), *self._store.all(Stack), *self._store.all(Service)]
            )
            self._queue.append(_Entry(index, self._clock.unix_ms(), deriver=known))
        else:
            time_ms = 0
            if transactions:
                last, _ = transactions[-1]
                time_ms = last.proposed_at_unix_ms
            self._queue.append(_Entry(index, time_ms, transactions))
        is_saving = self._saving is not None and not self._saving.done()
        if self._queued_changes > _BATCH_CHANGES and not is_saving:
            self._saving = asyncio.create_task(self._save(), name="events-batch")  # also while the log is replayed

    async def use[T](self, function: Callable[[EventDatabase], T]) -> T:
        """Runs `function` with the event database in the database's thread, and returns its result.

        Raises:
            Unavailable: SQLite has reported an error. A corrupt file is replaced with an empty database.
        """

        def run() -> T:
            if self._database is None:
                self._database = EventDatabase(self._directory)
            database = self._database
            try:
                return function(database)
            except sqlite3.Error as error:
                if type(error) is sqlite3.DatabaseError:  # the file is damaged; subclasses mean other errors
                    index = database.coverage.index
                    database.close()
                    database.recover(error)
                    database.coverage.index = index
                    database.add_gap(gaps.missing(last_position(index), self._clock.unix_ms()))
                raise Unavailable("cannot read the events", str(error), "try again") from error

        # The work must be done even if the caller is cancelled, because `function` may carry entries taken from the
        # queue.
        return await asyncio.shield(asyncio.get_running_loop().run_in_executor(self._thread, run))

    async def flush(self) -> int:
        """Derives the events of all queued log entries, and adds them to the event database.

        Returns the position up to which events can now be read.
        """
        entries, self._queue = self._queue, []
        self._queued_changes = 0
        key = next((cluster.event_key for cluster in self._store.all(Cluster)), None)
        index, missing = await self.use(partial(self._record, entries, key))
        if any(gap not in self._missing for gap in missing):
            self._has_new_gap.set()
            self._copied.clear()
        self._missing = missing
        return last_position(index)

    def _record(
        self, entries: Sequence[_Entry], key: bytes | None, database: EventDatabase
    ) -> tuple[int, list[ClusterEvent]]:
        if key is not None:
            database.use_key(key)
        coverage = database.coverage
        events = []
        for entry in entries:
            if entry.deriver is not None:
                self._deriver = entry.deriver
                if entry.index <= coverage.index:
                    continue
                gap = gaps.missing(
                    last_position(entry.index),
                    entry.time_unix_ms,
                    after_position=last_position(coverage.index) if coverage.index else 0,
                    since_ms=coverage.time_unix_ms,
                )
                database.add_gap(gap)
            elif entry.index <= coverage.index and entry.time_unix_ms <= coverage.time_unix_ms:
                self._deriver.advance(entry.transactions)  # replayed after a restart
                continue
            else:
                if entry.index <= coverage.index:  # the state was set back, and this index is used again
                    database.forget_after(last_position(entry.index - 1))
                events += self._deriver.derive(entry.index, entry.transactions)
            coverage.index = entry.index
            coverage.time_unix_ms = max(coverage.time_unix_ms, entry.time_unix_ms)
        if key is not None:
            database.add(events)
        return coverage.index, _missing(database)

    async def run(self) -> None:
        """Saves new events to disk in batches, and copies missing events from other managers, until cancelled."""
        signal = self._store.signal()
        copying = asyncio.create_task(self._keep_copying())
        try:
            while True:
                await self._save()
                await signal.wait(_EXPIRY_PERIOD_S)
                for _ in range(_PAUSES):
                    await asyncio.sleep(_PAUSE_S)
                    if not signal.take():
                        break
        finally:
            signal.close()
            copying.cancel()
            await asyncio.wait([copying])

    async def close(self) -> None:
        """Saves the remaining events and closes the event database."""
        if self._saving is not None:
            await self._saving
        await self._save()
        await self.use(EventDatabase.close)
        self._thread.shutdown(wait=False)

    async def _save(self) -> None:
        try:
            await self.flush()
            await self.use(lambda database: database.save(self._clock.unix_ms()))
        except Unavailable as error:  # The disk has failed, for example.
            _log.warning("events.save_failed", reason=error)
        except Exception as error:  # the manager works without its events
            _log.exception("events.save_failed", error)

    # ---- gaps ----------------------------------------------------------------------------------------

    async def wait_for_copies(self, after_position: int) -> None:
        """Waits until the other managers have been asked for the events that this manager lacks after a position.

        It returns at once if there is no such gap, and at the latest after `EVENT_COPY_WAIT_MS`.
        """
        if self._peers is not None and any(gap.position > after_position for gap in self._missing):
            with suppress(TimeoutError):
                async with asyncio.timeout(defaults.EVENT_COPY_WAIT_MS / 1000):
                    await self._copied.wait()

    async def _keep_copying(self) -> None:
        pause_s = _FIRST_COPY_PAUSE_S
        while self._peers is not None:
            with suppress(TimeoutError):
                async with asyncio.timeout(pause_s if self._missing else None):
                    await self._has_new_gap.wait()
            pause_s = _FIRST_COPY_PAUSE_S if self._has_new_gap.is_set() else min(2 * pause_s, _LONGEST_COPY_PAUSE_S)
            self._has_new_gap.clear()
            own_id = self._store.datastore.status().member_id
            others = [view for view in members_of(self._store.datastore) if view.member.raft_id != own_id]
            for other in sorted(others, key=lambda view: not view.reachable):
                with suppress(OrchError):
                    for gap in reversed(self._missing):
                        await self._copy(self._peers, other.member.address, gap)
            if not self._has_new_gap.is_set():
                self._copied.set()

    async def _copy(self, peers: Peers, address: str, gap: ClusterEvent) -> None:
        """Fills a gap in this manager's event history with the events of the manager at `address`.

        If that manager has gaps of its own in the range, they take the place of this gap.
        """
        events: list[ClusterEvent] = []
        their_gaps: list[ClusterEvent] = []

        def write(database: EventDatabase, *, is_complete: bool = False) -> list[ClusterEvent]:
            database.add(events)
            if is_complete and gap in database.coverage.gaps:
                database.coverage.gaps.remove(gap)
                for remaining in their_gaps:
                    database.add_gap(remaining)
            if events:
                database.save(self._clock.unix_ms())
            if database.is_failing:
                raise Unavailable("cannot copy events", "they cannot be written")
            return _missing(database)

        request = EventsRequest(after_position=gap.gap.after_position, until_position=gap.position)
        async with aclosing(peers.events(address, request)) as stream:
            async for event in stream:
                if event.HasField("gap"):
                    # The other manager's gap counts only as far as it overlaps with the gap that is being filled.
                    if gaps.is_missing(event):
                        event.gap.after_position = max(event.gap.after_position, gap.gap.after_position)
                        event.gap.since_unix_ms = max(event.gap.since_unix_ms, gap.gap.since_unix_ms)
                    event.timestamp_unix_ms = min(event.timestamp_unix_ms, gap.timestamp_unix_ms)
                    their_gaps.append(event)
                elif event.action:
                    events.append(event)
                else:  # the end marker, with the position that the other manager has reached
                    self._missing = await self.use(partial(write, is_complete=event.position == gap.position))
                if len(events) == PAGE_EVENTS:
                    await self.use(write)
                    events.clear()


def _missing(database: EventDatabase) -> list[ClusterEvent]:
    return [gap for gap in database.gaps() if gaps.is_missing(gap)]
