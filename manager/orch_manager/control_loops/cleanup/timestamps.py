"""Keeps stored timestamps on the leader's clock, so that the deadlines derived from them survive clock steps.

- When the leader's clock steps, every timestamp moves by the same amount. Running delays keep their remaining time.
- Timestamps in the future, left by a leader whose clock was ahead, move to the present and keep their order. Running
  delays start again.

Certificate lifetimes are absolute and never change.
"""

from collections.abc import Callable, Iterable
from functools import reduce
from operator import attrgetter
from typing import Final

from orch_manager.clock import Clock
from orch_manager.state.reconcile_errors import attempt
from orch_manager.store.schema import Kind, StoreObject, copy_of
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import Transaction
from orch_proto import defaults
from orch_proto.objects_pb2 import Node, Service, Task
from orch_support import loggers

_log = loggers.get("manager")
#: The timestamps that are used to compute deadlines and to order tasks.
_FIELDS: Final[dict[Kind, tuple[str, ...]]] = {
    Node: ("status.since_unix_ms",),
    Service: (
        "meta.created_at_unix_ms",
        "rollout.wait.since_unix_ms",
        "rollout.evaluation.since_unix_ms",
        "rollout.evaluation.excused_until_unix_ms",
        "unrouted_at_unix_ms",
        "rollout.update.started_at_unix_ms",
        "rollout.update.completed_at_unix_ms",
        "job_status.last_execution_unix_ms",
    ),
    Task: (
        "meta.created_at_unix_ms",
        "running_since_unix_ms",
        "graceful_replacement_since_unix_ms",
        "status.timestamp_unix_ms",
        "status.container.started_at_unix_ms",
        "status.container.finished_at_unix_ms",
    ),
}


class TimestampCorrector:
    """The control loop that corrects timestamps after a clock step.

    It runs first and fills each transaction until it is done, so no other loop sees a mix of old and new times.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        #: The wall clock minus the monotonic clock, as of the last correction. `_step_ms` detects a clock step by
        #: comparing against this offset.
        self._offset_ms = 0
        self._offset_ms = self._step_ms()
        self._check_future = False
        #: The earlier versions of objects that were written after a clock step but before its correction.
        self._before_step: dict[str, StoreObject | None] = {}
        #: The objects that the current correction must rewrite, with their uncorrected timestamps.
        self._originals: list[StoreObject] = []
        self._done = 0
        self._correct: Callable[[int], int] = int

    def reset(self, reader: StoreReader) -> None:
        """Checks the store for timestamps in the future, and restarts any timestamp correction that is in progress.

        The correction starts again because its last writes may have been lost.
        """
        self._done = 0
        latest_ms = self._clock.unix_ms() + defaults.CLOCK_TOLERANCE_MS
        getters = {kind: attrgetter("meta.updated_at_unix_ms", *paths) for kind, paths in _FIELDS.items()}
        self._check_future = any(max(getters[type(item)](item)) > latest_ms for item in _objects(reader))

    def observe(self, kind: Kind, object_id: str, old: StoreObject | None, new: StoreObject | None) -> None:
        """Tracks the writes that happen between a clock step and its correction, and watches for future timestamps.

        The object's earlier version is saved, so that timestamps written with the new clock are not shifted again.
        """
        if kind not in _FIELDS or new is None:
            return
        step_ms = self._step_ms()
        if step_ms and self._was_read_after(step_ms, new.meta.updated_at_unix_ms):
            self._before_step.setdefault(object_id, old)
        if new.meta.updated_at_unix_ms > self._clock.unix_ms() + defaults.CLOCK_TOLERANCE_MS:
            self._check_future = True

    def has_work(self) -> bool:
        """Returns whether timestamps may need a correction."""
        return bool(self._originals or self._check_future or self._step_ms())

    def step(self, transaction: Transaction) -> int | None:
        """Corrects the timestamps of as many objects as fit into the transaction."""
        if self._done == len(self._originals):
            self._plan(transaction)
        while self._done < len(self._originals) and transaction.has_room(1):
            original = self._originals[self._done]
            attempt(original, self._rewrite, transaction, original)
            self._done += 1
        return None

    def _step_ms(self) -> int:
        """Returns how many milliseconds the wall clock has jumped since the last correction.

        A difference within the clock tolerance counts as 0.
        """
        step_ms = self._clock.unix_ms() - round(self._clock.monotonic_s() * 1000) - self._offset_ms
        return step_ms if abs(step_ms) > defaults.CLOCK_TOLERANCE_MS else 0

    def _was_read_after(self, step_ms: int, at_ms: int) -> bool:
        """Returns whether the recent timestamp `at_ms` was taken after the wall clock jumped by `step_ms`.

        A write after the jump can still carry a time from before it, because a transaction keeps the time at which it
        began. If the timestamp is too old to tell, the answer is the one that lengthens the delays that depend on it,
        never the one that shortens them.
        """
        age_ms = self._clock.unix_ms() - at_ms
        return age_ms >= 0 if step_ms < 0 else age_ms < step_ms / 2

    def _plan(self, transaction: Transaction) -> None:
        self._originals = []
        self._done = 0
        if step_ms := self._step_ms():
            if not self._was_read_after(step_ms, transaction.now_unix_ms):
                # This transaction began before the clock step and the other loops still use its time, so the correction
                # waits for the next transaction.
                return
            _log.warning("clock.stepped", step_ms=step_ms)
            self._offset_ms += step_ms
            # Staged writes still carry the time of their previous write, so some may be left in the future.
            self._check_future = True
            before = (self._before_step.get(item.id, item) for item in _objects(transaction))
            self._originals = [item for item in before if item is not None]
            self._correct = lambda at_ms: at_ms + step_ms
        elif self._check_future:
            self._check_future = False
            now_ms = transaction.now_unix_ms
            items = list(_objects(transaction))
            future = sorted({at for item in items for at in _timestamps(item).values() if at > now_ms}, reverse=True)
            if future and future[0] > now_ms + defaults.CLOCK_TOLERANCE_MS:
                _log.warning("clock.behind_stored_state", by_ms=future[0] - now_ms)
                moved = {at_ms: now_ms - rank for rank, at_ms in enumerate(future, 1)}
                self._originals = items
                self._correct = lambda at_ms: moved.get(at_ms, at_ms)
        self._before_step.clear()

    def _rewrite(self, transaction: Transaction, original: StoreObject) -> None:
        """Stages a copy of an object with corrected timestamps.

        Timestamps that differ from those in `original` were written after the correction was planned, and are left
        alone.
        """
        current = transaction.get(type(original), original.id)
        if current is None:
            return
        edited = copy_of(current)
        for path, at_ms in _timestamps(original).items() & _timestamps(current).items():
            *parents, name = path.split(".")
            setattr(reduce(getattr, parents, edited), name, self._correct(at_ms))
        # The end of a restart delay is meant to be in the future, so it is shifted by as much as the task's creation
        # time.
        if isinstance(edited, Task) and edited.not_before_unix_ms:
            edited.not_before_unix_ms += edited.meta.created_at_unix_ms - current.meta.created_at_unix_ms
        if edited != current:
            transaction.stage(edited)


def _objects(reader: StoreReader) -> Iterable[StoreObject]:
    return (*reader.all(Node), *reader.all(Service), *reader.all(Task))


def _timestamps(item: StoreObject) -> dict[str, int]:
    return {path: at_ms for path in _FIELDS[type(item)] if (at_ms := attrgetter(path)(item))}
