"""Writes the output of the Raft core (its Readys) to disk, then sends the messages that had to wait.

Readys that arrive during a sync form the next batch (group commit). The leader sends its entries before it writes them,
so the followers write in parallel with the leader.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Protocol

from orch_consensus.datastore import SnapshotInstaller
from orch_consensus.entries import Entry
from orch_consensus.errors import FatalError, UnexpectedDatastoreError
from orch_consensus.membership import SnapshotMeta
from orch_raft.core.messages import Message
from orch_raft.core.node import RaftNode
from orch_raft.core.ready import Ready
from orch_raft.log.records import HardState
from orch_raft.log_worker import LogWorker
from orch_raft.storage import Storage

#: Largest batch that a follower may write on the event loop; see `LogWorker.submit`.
_BRIEF_BYTES = 16 * 1024


class LogWriterEvents(Protocol):
    """The callbacks through which the log writer reports to the Raft loop. All run on the event loop."""

    @property
    def is_leader(self) -> bool:
        """Whether this member is the leader."""

    def send(self, messages: Sequence[Message]) -> None:
        """Sends messages that were waiting for a sync."""

    def installing(self) -> None:
        """Signals that a received snapshot is about to supersede the unapplied entries."""

    def install(self, meta: SnapshotMeta, install: SnapshotInstaller | None) -> None:
        """Loads a snapshot from the leader into the state machine, once the snapshot is durable.

        `install` is None if the snapshot contains no state.
        """

    def installed(self) -> None:
        """Signals that the core has resumed from a received snapshot."""

    def durable(self) -> None:
        """Signals that a log write has been synced, and that the core has been told so."""

    def fail(self, error: FatalError) -> None:
        """Reports a disk failure or an internal error."""


class LogWriter:
    """Writes the entries, hard state and snapshots of the Raft core's Readys to disk, in order.

    Args:
        core: The Raft core, which is told when a Ready is durable.
        storage: The open state directory.
        disk: The thread that does the writes.
        events: Receives the progress and the failures of the writes.
        restore: Reads the state of a snapshot in the worker thread.
        synced_index: The last index recovered from disk.
    """

    def __init__(
        self,
        core: RaftNode,
        storage: Storage,
        disk: LogWorker,
        events: LogWriterEvents,
        restore: Callable[[Any], SnapshotInstaller],
        *,
        synced_index: int,
    ) -> None:
        self._core = core
        self._storage = storage
        self._disk = disk
        self._events = events
        self._restore = restore
        #: The last index on the local disk. The applied index may be ahead of it, but a snapshot must not be.
        self.synced_index = synced_index
        self._waiting: deque[Ready] = deque()
        self._writing: tuple[Ready, ...] = ()
        self._unsynced_hard_state: HardState | None = None
        self._idle = asyncio.Event()
        self._failed = False

    def add(self, ready: Ready) -> None:
        """Queues a Ready to be written, or completes it at once if it needs no sync and no write is pending."""
        if ready.must_sync or self._writing or self._waiting:
            self._waiting.append(ready)
        else:
            self._complete_without_sync(ready)

    def write_next(self) -> None:
        """Starts writing the queued Readys to disk as one batch, unless a write is already in progress."""
        if self._writing:
            return
        while self._waiting and not self._waiting[0].must_sync:
            self._complete_without_sync(self._waiting.popleft())
        if not self._waiting:
            self._idle.set()
            return
        if self._waiting[0].snapshot is not None:
            ready = self._waiting.popleft()
            self._writing = (ready,)
            self._events.installing()
            self._disk.submit(partial(self._write_snapshot, ready), self._snapshot_written)
            return
        readies: list[Ready] = []
        while self._waiting and self._waiting[0].snapshot is None:
            readies.append(self._waiting.popleft())
        hard_state = self._unsynced_hard_state
        self._unsynced_hard_state = None
        entries: list[Entry] = []
        for ready in readies:
            hard_state = ready.hard_state or hard_state
            entries += ready.entries
        self._writing = tuple(readies)
        self._append(entries, hard_state)

    async def wait_idle(self) -> None:
        """Waits until all writes have completed or the writer has failed."""
        while (self._writing or self._waiting) and not self._failed:
            self._idle.clear()
            await self._idle.wait()

    async def flush(self) -> None:
        """Writes the hard state whose write was deferred, if there is one. Called before shutdown.

        Raises:
            DurabilityLost: A disk operation failed.
        """
        hard_state, self._unsynced_hard_state = self._unsynced_hard_state, None
        if hard_state is not None and not self._failed:
            await self._disk.run(partial(self._storage.log.append, (), hard_state))

    def stop(self) -> None:
        """Makes the writer ignore the results of all further writes. Called when the datastore has failed."""
        self._failed = True
        self._idle.set()

    def _append(self, entries: Sequence[Entry], hard_state: HardState | None) -> None:
        append = partial(self._storage.log.append, entries, hard_state)
        if self._events.is_leader:
            # Let the messages to the followers go out first: their writes are usually on the critical path.
            asyncio.get_running_loop().call_soon(self._disk.submit, append, self._written)
        else:
            brief = sum(len(entry.data) for entry in entries) <= _BRIEF_BYTES
            self._disk.submit(append, self._written, brief=brief)

    def _complete_without_sync(self, ready: Ready) -> None:
        """Reports a Ready that needs no sync as persisted, and sends its waiting messages.

        Its hard state, in which only the commit index can have changed, is written with the next batch.
        """
        self._unsynced_hard_state = ready.hard_state or self._unsynced_hard_state
        self._core.persisted(ready)
        self._events.send(ready.messages_after_sync)

    def _written(self, _result: object, error: BaseException | None) -> None:
        """Notifies the core of a durable batch and sends the messages that waited for it."""
        if not self._succeeded(error):
            return
        readies, self._writing = self._writing, ()
        self._core.persisted(readies[-1])
        self.synced_index = readies[-1].last_index
        for ready in readies:
            self._events.send(ready.messages_after_sync)
        self._events.durable()

    def _write_snapshot(self, ready: Ready) -> SnapshotInstaller | None:
        """Installs a received snapshot on disk and reads its state. Runs in the worker thread."""
        meta = ready.snapshot
        assert meta is not None
        self._storage.install_received(meta, ready.hard_state or self._unsynced_hard_state, ready.entries)
        read, stream = self._storage.snapshots.open_latest()
        assert (read.index, read.term) == (meta.index, meta.term)
        return self._restore(stream) if self._storage.snapshots.has_state(meta) else None

    def _snapshot_written(self, install: Any, error: BaseException | None) -> None:
        if not self._succeeded(error):
            return
        (ready,) = self._writing
        self._writing = ()
        assert ready.snapshot is not None
        self._unsynced_hard_state = None
        self._events.install(ready.snapshot, install)
        self.synced_index = ready.last_index
        self._core.persisted(ready)
        self._core.snapshot_persisted(ready.snapshot)
        self._events.send(ready.messages_after_sync)
        self._events.installed()
        self._events.durable()

    def _succeeded(self, error: BaseException | None) -> bool:
        if self._failed:
            return False
        if error is None:
            return True
        self._events.fail(error if isinstance(error, FatalError) else UnexpectedDatastoreError(error))
        return False
