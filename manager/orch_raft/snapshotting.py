"""Takes local snapshots and receives snapshots from the leader."""

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from functools import partial

from orch_consensus.datastore import Observer, SnapshotWriter, StateMachine
from orch_consensus.errors import FatalError, SnapshotRefused
from orch_consensus.membership import SnapshotMeta
from orch_raft.core.messages import Message
from orch_raft.limits import RaftOptions
from orch_raft.log.snapshots import SnapshotReceiver, SnapshotStore
from orch_raft.log_worker import LogWorker
from orch_raft.storage import Storage
from orch_support import loggers

_log = loggers.get("raft")


class Snapshotter:
    """Takes snapshots one at a time and compacts the log.

    During a key rotation, a snapshot is due as soon as it would cover all entries encrypted with the old keys.
    """

    def __init__(
        self,
        storage: Storage,
        disk: LogWorker,
        state_machine: StateMachine,
        *,
        options: RaftOptions,
        observer: Observer,
        last_index: int,
    ) -> None:
        self._storage = storage
        self._disk = disk
        self._state_machine = state_machine
        self._options = options
        self._observer = observer
        self.last_index = last_index
        self._thread = LogWorker("raft-snapshot")
        self._task: asyncio.Task[None] | None = None
        self._closed = False
        #: The old encryption keys can be dropped once a snapshot reaches this index.
        self._retire_after: int | None = storage.log.last_index if storage.has_old_keys else None
        self._keys_retired = asyncio.Event()

    def is_due(self, applied_index: int, bytes_since: int) -> bool:
        """Returns whether a snapshot should be taken now."""
        if self._closed or (self._task is not None and not self._task.done()):
            return False
        since = applied_index - self.last_index
        retires_keys = self._retire_after is not None and applied_index >= self._retire_after
        if since > 0 and retires_keys:
            return True
        return since >= self._options.snapshot_every_entries or bytes_since >= self._options.snapshot_every_bytes

    def take(
        self,
        meta: SnapshotMeta,
        on_saved: Callable[[SnapshotMeta, int], None],
        on_failure: Callable[[FatalError], None],
    ) -> None:
        """Starts saving a snapshot of the state machine in the background, and compacts the log afterwards.

        Args:
            meta: Describes the current state of the state machine.
            on_saved: Called with `meta` and the first retained log index, once the snapshot is durable.
            on_failure: Called if log compaction fails.
        """
        self.last_index = meta.index
        write_state = self._state_machine.snapshot()
        self._task = asyncio.get_running_loop().create_task(
            self._save(meta, write_state, on_saved, on_failure), name="raft-snapshot"
        )

    def installed(self, meta: SnapshotMeta) -> None:
        """Records that a snapshot from the leader was installed."""
        self.last_index = max(self.last_index, meta.index)

    def retire_keys_after(self, index: int) -> None:
        """Schedules the old encryption keys to be dropped as soon as a snapshot covers `index`.

        The log entries through that index may still be encrypted with them.
        """
        self._retire_after = index
        self._keys_retired.clear()

    async def wait_keys_retired(self) -> None:
        """Waits until the old encryption keys are dropped or the datastore stops."""
        await self._keys_retired.wait()

    async def close(self) -> None:
        """Waits for a snapshot in progress and stops the worker thread."""
        self._closed = True
        if self._task is not None:
            await asyncio.wait([self._task])
        self._keys_retired.set()
        self._thread.close()

    async def _save(
        self,
        meta: SnapshotMeta,
        write_state: SnapshotWriter,
        on_saved: Callable[[SnapshotMeta, int], None],
        on_failure: Callable[[FatalError], None],
    ) -> None:
        """Saves a snapshot and compacts the log.

        A failed save is only logged. The log is kept, so nothing is lost, and the next snapshot tries again.
        """
        started_s = time.monotonic()
        storage = self._storage
        try:
            size_bytes = await self._thread.run(lambda: storage.snapshots.save(meta, write_state))
        except Exception as error:
            _log.exception(
                "raft.snapshot_failed", error, index=meta.index, effect="the log grows until a snapshot succeeds"
            )
            self._observer.snapshot_failed()
            return
        self._observer.snapshot_written(time.monotonic() - started_s, size_bytes)
        _log.info("raft.snapshot_written", index=meta.index, term=meta.term, bytes=size_bytes)
        retires_keys = self._retire_after is not None and meta.index >= self._retire_after
        # During a key rotation, keep no entries for slow followers, because those entries would still need the old
        # keys.
        through_index = meta.index if retires_keys else meta.index - self._options.keep_entries
        try:
            await self._disk.run(lambda: storage.log.release(through_index))
            if retires_keys and await self._disk.run(storage.retire_keys):
                self._retire_after = None
                self._keys_retired.set()
        except FatalError as error:
            on_failure(error)
            return
        on_saved(meta, through_index + 1)


class IncomingSnapshots:
    """Stages snapshots from the leader on disk, one at a time."""

    def __init__(self, directory: SnapshotStore) -> None:
        self._directory = directory
        self._thread = LogWorker("raft-incoming")
        self._staged: SnapshotMeta | None = None

    async def receive(self, message: Message, chunks: AsyncIterator[bytes]) -> None:
        """Writes a snapshot from the leader to a staging file on disk as its chunks arrive.

        Further snapshots are refused until this snapshot has been installed or discarded.

        Raises:
            SnapshotRefused: Another snapshot is being received, or a disk operation failed.
        """
        meta = message.snapshot
        if meta is None or self._staged is not None:
            raise SnapshotRefused("another snapshot is being received")
        self._staged = meta
        receiver: SnapshotReceiver | None = None
        try:
            receiver = await self._thread.run(lambda: self._directory.receive(meta))
            async for chunk in chunks:
                await self._thread.run(partial(receiver.write, chunk))
            await self._thread.run(receiver.finish)
        except BaseException as error:
            self._staged = None
            if receiver is not None:
                self._thread.submit(receiver.abandon, _ignore)
            if isinstance(error, OSError):
                raise SnapshotRefused(f"it cannot be written: {error}") from error
            raise

    def installed(self) -> None:
        """Records that the staged snapshot was installed, so that another snapshot can be received."""
        self._staged = None

    def discard(self) -> None:
        """Deletes the staged snapshot in the background, so that another snapshot can be received."""
        meta, self._staged = self._staged, None
        if meta is None:
            return

        def remove() -> None:
            with suppress(OSError):  # the next start removes leftovers
                self._directory.discard_received(meta.index, meta.term)

        self._thread.submit(remove, _ignore)

    async def close(self) -> None:
        """Stops the worker thread after its queued jobs."""
        self._thread.close()


def _ignore(_result: object, _error: BaseException | None) -> None:
    """Ignores the outcome of a clean-up job."""
