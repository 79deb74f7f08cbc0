"""Runs the control loops on the leader.

Each `ControlLoop` loads the state in `reset`, receives every change in `observe`, and acts in `step`. The loops run in
data-flow order (orchestrate, allocate, schedule, clean up) within one transaction. Shutting down a failed task and
creating, allocating and scheduling its replacement therefore takes one log sync instead of four.

A loop's own state is only a cache. It is rebuilt from the store whenever a write fails or is retried.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from typing import Final, Protocol

from orch_manager.clock import Clock
from orch_manager.store.errors import StoreBusy, TransactionError
from orch_manager.store.schema import Kind, StoreObject
from orch_manager.store.store import Store
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import Transaction
from orch_manager.store.watch import Resync, Watch
from orch_raft.errors import ProposalOutcomeUnknown, ProposalQueueFull
from orch_support import loggers

_log = loggers.get("loops")
#: The longest idle wait, which limits how long a clock step can go unnoticed.
_LONGEST_WAIT_S: Final = 30.0
#: The delay after a failed step. It doubles with each consecutive failure.
_RETRY_S: Final = 0.1
_LONGEST_RETRY_S: Final = 2.0
#: The minimum interval between steps. During a deploy, every status batch would otherwise rescan all tasks of the same
#: services. The first change after an idle period is handled immediately.
_STEP_INTERVAL_S: Final = 0.02


class ControlLoop(Protocol):
    """A reconciler that observes changes and writes its decisions to the store."""

    def reset(self, reader: StoreReader) -> None:
        """Rebuilds the loop's state from `reader`."""
        ...

    def observe(self, kind: Kind, object_id: str, old: StoreObject | None, new: StoreObject | None) -> None:
        """Handles a change to an object, including changes made by this loop."""
        ...

    def step(self, transaction: Transaction) -> int | None:
        """Performs the work that is due.

        Returns:
            The Unix time in milliseconds at which to step again, or None to wait for a change.
        """
        ...

    def has_work(self) -> bool:
        """Returns whether any observed change still needs a step."""
        ...


class LoopRunner:
    """The runner that steps the control loops while this manager is the leader.

    Args:
        store: the cluster state.
        loops: the loops, in execution order.
        clock: the time source.
        on_step: called with the duration of each step in seconds, for metrics.
    """

    def __init__(
        self,
        store: Store,
        loops: Sequence[ControlLoop],
        *,
        clock: Clock,
        on_step: Callable[[float], None] = lambda _seconds: None,
    ) -> None:
        self._store = store
        self._loops = loops
        self._clock = clock
        self._on_step = on_step
        self._retry_s = _RETRY_S
        self._deadline_ms: int | None = None
        self._own: set[tuple[Kind, str]] = set()
        self._attempted = False

    async def run(self) -> None:
        """Steps the loops until cancelled or until the store stops accepting writes.

        Raises:
            NotLeader, EngineStopped, FatalError: leadership was lost, or the engine stopped.
        """
        signal = self._store.signal()
        loop = asyncio.get_running_loop()
        try:
            with self._store.watch() as watch:
                self._reset(self._store)
                while True:
                    started_s = loop.time()
                    stepped = await self._step_if_due(watch)
                    more = any(loop.has_work() for loop in self._loops)
                    await signal.wait(self._wait_s())
                    if stepped and not more:
                        await asyncio.sleep(max(0.0, started_s + _STEP_INTERVAL_S - loop.time()))
        finally:
            signal.close()

    def _wait_s(self) -> float:
        if any(loop.has_work() for loop in self._loops):
            return 0.0
        if self._deadline_ms is None:
            return _LONGEST_WAIT_S
        return min(_LONGEST_WAIT_S, max(0.0, (self._deadline_ms - self._clock.unix_ms()) / 1000))

    def _reset(self, reader: StoreReader) -> None:
        self._own.clear()
        for loop in self._loops:
            loop.reset(reader)

    def _notify(self, kind: Kind, object_id: str, old: StoreObject | None, new: StoreObject | None) -> None:
        for loop in self._loops:
            loop.observe(kind, object_id, old, new)

    def _catch_up(self, watch: Watch) -> None:
        """Delivers committed changes to the loops, skipping their own writes from the last step."""
        for event in watch.drain():
            if isinstance(event, Resync):
                self._reset(self._store)
                return
            key = (event.kind, event.object_id)
            if key in self._own:
                self._own.discard(key)
            else:
                self._notify(event.kind, event.object_id, event.old, event.new)

    async def _step_if_due(self, watch: Watch) -> bool:
        """Runs a step if one is due, and returns whether it did."""
        self._catch_up(watch)
        due = self._deadline_ms is not None and self._deadline_ms <= self._clock.unix_ms()
        if not due and not any(loop.has_work() for loop in self._loops):
            return False
        self._attempted = False
        try:
            await self._store.update(lambda transaction: self._step(transaction, watch), reason="control loops")
        except (TransactionError, StoreBusy, ProposalOutcomeUnknown, ProposalQueueFull) as error:
            _log.warning("control_loops.step_failed", error=error)
            await asyncio.sleep(self._retry_s)
            self._retry_s = min(2 * self._retry_s, _LONGEST_RETRY_S)
            watch.drain()
            self._reset(self._store)
            self._deadline_ms = self._clock.unix_ms()
        else:
            self._retry_s = _RETRY_S
        return True

    def _step(self, transaction: Transaction, watch: Watch) -> None:
        """Steps every loop in one transaction. The store may discard the writes and call this again."""
        started = time.perf_counter()
        if self._attempted:
            self._own.clear()  # The first run was undone, so these objects were changed by another writer.
        self._catch_up(watch)
        if self._attempted:
            self._reset(transaction)
        self._attempted = True
        transaction.term, transaction.on_stage = self._store.term, self._notify
        deadlines = [loop.step(transaction) for loop in self._loops]
        self._deadline_ms = min((deadline for deadline in deadlines if deadline is not None), default=None)
        transaction.flush()
        self._own = set(transaction.staged)
        self._on_step(time.perf_counter() - started)
