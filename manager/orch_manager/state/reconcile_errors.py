"""Confines an unexpected exception on the leader to the object that caused it.

See "Reconcile errors" in docs/internals/manager.md.

Code that works through many objects wraps the work on each one in `attempt` if it writes, or else in `tolerate`. A
failure marks the object, or a task's service. After a failed `attempt`, the runner discards the whole step and repeats
it without that work. Outside `ReconcileErrors.active`, as in a plan, both functions simply call the work.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, Final, TypeVar

from orch_manager.clock import Clock
from orch_manager.store.schema import Kind, StoreObject, label
from orch_manager.store.tables import StoreReader, cluster_of
from orch_manager.store.transaction import Transaction
from orch_proto import defaults
from orch_proto.objects_pb2 import Cluster, Network, Node, Service, Stack, Task
from orch_support import loggers

_log = loggers.get("loops")
_Result = TypeVar("_Result")
#: The kinds that have the field `reconcile_error`.
_MARKED_KINDS: Final = (Cluster, Node, Stack, Service, Network)
_MESSAGE_CHARACTERS: Final = 200
#: A stage, such as "scheduler", and the object that it works on. None stands for all the work of the stage.
Work = tuple[str, StoreObject | None]


@dataclass(slots=True)
class _Entry:
    #: The marked object as it was when the work failed.
    marked: Any
    reason: str = ""
    failures: int = 0
    #: When to retry or, during a retry, when to count it as a success. On the monotonic clock.
    due_s: float = 0.0
    is_retrying: bool = False
    #: The keys of the work that is skipped until the next retry.
    skipped: set[tuple[object, ...]] = field(default_factory=set)


class ReconcileErrors:
    """The objects that this leader has failed to process.

    Args:
        store: the committed state.
        clock: the time source.
    """

    def __init__(self, store: StoreReader, clock: Clock) -> None:
        self._store = store
        self._clock = clock
        self._entries: dict[tuple[Kind, str], _Entry] = {}
        self._skipped: set[tuple[object, ...]] = set()
        #: The objects whose stored marks may be out of date.
        self._unwritten: set[tuple[Kind, str]] = set()
        #: The work in progress.
        self.work: Work = ("", None)
        #: Whether the current step must be discarded.
        self.has_failed_writes = False
        #: Called with the stage after each new failure.
        self.on_failure: Callable[[str], None] = lambda _stage: None
        #: Called when a retry begins.
        self.on_retry: Callable[[], None] = lambda: None

    def load(self) -> None:
        """Starts a term by retrying the objects that earlier leaders have marked."""
        self._entries = {
            (type(item), item.id): _Entry(item, item.reconcile_error)
            for item in objects_with_reconcile_error(self._store)
        }
        self._skipped.clear()
        for entry in self._entries.values():
            self._begin_retry(entry)

    @contextmanager
    def active(self, stage: str) -> Iterator[None]:
        """Records the failures of `attempt` and `tolerate` in the block as those of a stage."""
        token = _active.set(self)
        self.work = (stage, None)
        try:
            yield
        finally:
            _active.reset(token)

    def is_skipped(self, work: Work) -> bool:
        """Returns whether work has failed and is waiting for its retry."""
        return bool(self._skipped) and _key(work) in self._skipped

    def skip(self, work: Work, error: Exception) -> None:
        """Records that work which writes has failed."""
        self.record(work, error).skipped.add(_key(work))
        self._skipped.add(_key(work))
        self.has_failed_writes = True

    def record(self, work: Work, error: Exception) -> _Entry:
        """Marks the object of work that has failed, and schedules a retry."""
        stage, item = work
        marked = self._object_to_mark(item)
        key = (type(marked), marked.id)
        entry = self._entries.setdefault(key, _Entry(marked, is_retrying=True))
        if entry.is_retrying:  # further failures before the next retry do not lengthen the delay
            # Retries happen at multiples of the delay, so that many errors share one rebuild of the loops' caches.
            delay_s = min(defaults.RECONCILE_RETRY_MS << entry.failures, defaults.RECONCILE_RETRY_MAX_MS) / 1000
            entry.due_s = (self._clock.monotonic_s() // delay_s + 1) * delay_s
            entry.marked = marked
            entry.is_retrying = False
            entry.failures += 1
            message = " ".join(str(error)[:_MESSAGE_CHARACTERS].encode(errors="replace").decode().split())
            entry.reason = f"the {stage} failed: {type(error).__name__}: {message}"
            self._unwritten.add(key)
            _log.exception("object.reconcile_error", error, kind=label(type(marked)), id=marked.id, stage=stage)
            self.on_failure(stage)
        return entry

    def tolerate(self, stage: str, item: StoreObject, work: Callable[..., _Result], *arguments: Any) -> _Result | None:
        """Returns the result of work that writes nothing, or marks `item` and returns None if it raises."""
        try:
            return work(*arguments)
        except Exception as error:
            self.record((stage, item), error)
            return None

    def _object_to_mark(self, item: StoreObject | None) -> StoreObject:
        if item is None:
            return cluster_of(self._store)
        service = self._store.get(Service, item.service_id) if isinstance(item, Task) else None
        return service or self._store.get(type(item), item.id) or item

    # ---- retries and marks ---------------------------------------------------------------------------

    @property
    def due_s(self) -> float | None:
        """When `review` next has something to do, on the monotonic clock."""
        return min((entry.due_s for entry in self._entries.values()), default=None)

    def review(self, *, is_idle: bool) -> bool:
        """Retries the errors that are due or whose object was updated, and forgets those whose retry has succeeded.

        Args:
            is_idle: whether the loops have done all their work, including that of earlier retries.

        Returns:
            Whether a retry has begun. The loops must then queue all their work again.
        """
        has_retries = False
        for key, entry in list(self._entries.items()):
            kind, object_id = key
            current = self._store.get(kind, object_id)
            is_due = entry.due_s <= self._clock.monotonic_s()
            if current is not None and _was_updated(entry.marked, current):  # that may have removed the cause
                entry.failures = 0
                entry.is_retrying = False
                is_due = True
            is_gone = current is None and kind is not Cluster  # a stage can fail before the cluster is created
            has_recovered = entry.is_retrying and is_due and is_idle
            if is_gone or has_recovered:
                self._skipped -= self._entries.pop(key).skipped
                self._unwritten.add(key)
                continue
            entry.marked = current or entry.marked
            if is_due and not entry.is_retrying:
                self._begin_retry(entry)
                has_retries = True
        if has_retries:
            self.on_retry()
        return has_retries

    def _begin_retry(self, entry: _Entry) -> None:
        self._skipped -= entry.skipped
        entry.skipped.clear()
        entry.is_retrying = True
        entry.due_s = self._clock.monotonic_s() + defaults.RECONCILE_RETRY_MS / 1000

    def take_unwritten(self) -> list[tuple[Kind, str]]:
        """Returns the objects that need `write_mark`."""
        keys, self._unwritten = sorted(self._unwritten, key=lambda key: key[1]), set()
        return [key for key in keys if key[0] in _MARKED_KINDS]

    def write_later(self, key: tuple[Kind, str]) -> None:
        """Keeps an object for the next `take_unwritten`, because its write has failed."""
        self._unwritten.add(key)

    def write_mark(self, transaction: Transaction, key: tuple[Kind, str]) -> None:
        """Stores or clears an object's mark. A service that fails even during its removal is deleted instead."""
        item: Any = transaction.get(*key)
        entry = self._entries.get(key)
        if item is None or (entry is not None and _was_updated(entry.marked, item)):
            return
        reason = entry.reason if entry is not None else ""
        if entry is not None and isinstance(item, Service) and item.pending_delete:
            # Nodes stop the tasks that are no longer assigned to them.
            for task in transaction.find(Task, service_id=item.id):
                transaction.delete(Task, task.id)
            transaction.delete(Service, item.id)
        elif item.reconcile_error != reason:
            edited: Any = transaction.edit(*key)
            edited.reconcile_error = reason
            transaction.update(edited)


_active: ContextVar[ReconcileErrors | None] = ContextVar("orch-reconcile-errors", default=None)


def attempt(item: StoreObject | None, work: Callable[..., _Result], *arguments: Any) -> _Result | None:
    """Returns the result of work that writes on behalf of `item`, or None if it fails or is waiting for a retry."""
    errors = _active.get()
    if errors is None:
        return work(*arguments)
    outer = errors.work
    stage, _ = outer
    own = errors.work = (stage, item)
    try:
        return None if errors.is_skipped(own) else work(*arguments)
    except Exception as error:
        errors.skip(own, error)
        return None
    finally:
        errors.work = outer


def tolerate(item: StoreObject, work: Callable[..., _Result], *arguments: Any) -> _Result | None:
    """Returns the result of work that only reads `item`, or None if it fails."""
    errors = _active.get()
    if errors is None:
        return work(*arguments)
    stage, _ = errors.work
    return errors.tolerate(stage, item, work, *arguments)


def replay(observe: Callable[..., None], items: Iterable[StoreObject]) -> None:
    """Shows stored objects to a control loop as if they were new."""
    for item in items:
        tolerate(item, observe, type(item), item.id, None, item)


def objects_with_reconcile_error(reader: StoreReader) -> list[Cluster | Node | Stack | Service | Network]:
    """Returns the objects that have a stored mark."""
    items: list[Any] = [item for kind in _MARKED_KINDS for item in reader.all(kind)]
    return [item for item in items if item.reconcile_error]


def _key(work: Work) -> tuple[object, ...]:
    stage, item = work
    if isinstance(item, Task):
        # A repeated step gives new tasks other IDs. Tasks of other revisions go ahead, so that an update can succeed.
        return stage, item.service_id, item.spec_version
    return stage, item.id if item else None


def _was_updated(old: StoreObject, new: StoreObject) -> bool:
    return old is not new and any(
        getattr(old, name, None) != getattr(new, name, None) for name in ("spec", "pending_delete")
    )
