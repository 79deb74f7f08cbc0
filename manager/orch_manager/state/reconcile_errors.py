"""Isolates unexpected exceptions in the leader's control loops, so that one bad object does not block the others.

See "Reconcile errors" in docs/internals/manager.md.

Code that works through many objects wraps the work on each object in `attempt` if it writes, or else in `tolerate`. A
failure *marks* the object, or a task's service, by setting its `reconcile_error` field, and the work is retried with
backoff. After a failed `attempt`, the runner discards the whole step and repeats it without that work. Outside
`ReconcileErrors.active`, as in a dry run, both functions simply call the work.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, Final

from orch_manager.clock import Clock
from orch_manager.store.schema import Kind, StoreObject, label
from orch_manager.store.tables import StoreReader, cluster_of
from orch_manager.store.transaction import Transaction
from orch_proto import defaults
from orch_proto.objects_pb2 import Cluster, Network, Node, Service, Stack, Task
from orch_support import loggers

_log = loggers.get("loops")
#: The kinds that have the field `reconcile_error`.
_MARKED_KINDS: Final = (Cluster, Node, Stack, Service, Network)
_MESSAGE_CHARACTERS: Final = 200
#: A unit of work: a stage, such as "scheduler", and the object that it works on. None stands for all work of the stage.
type Work = tuple[str, StoreObject | None]


@dataclass(slots=True)
class _Entry:
    #: The marked object as it was when the work failed.
    marked: Any
    reason: str = ""
    failures: int = 0
    #: The monotonic time at which to retry or, during a retry, at which to count the retry as a success.
    due_s: float = 0.0
    is_retrying: bool = False
    #: The keys of the work that is skipped until the next retry.
    skipped: set[tuple[object, ...]] = field(default_factory=set)


class ReconcileErrors:
    """Tracks the objects on which the leader's control loops have raised exceptions, and retries them with backoff.

    Args:
        store: the committed state.
        clock: the time source.
    """

    def __init__(self, store: StoreReader, clock: Clock) -> None:
        self._store = store
        self._clock = clock
        self._entries: dict[tuple[Kind, str], _Entry] = {}
        self._skipped: set[tuple[object, ...]] = set()
        #: The (kind, ID) of the objects whose stored `reconcile_error` field may be out of date.
        self._unwritten: set[tuple[Kind, str]] = set()
        #: The work in progress.
        self.work: Work = ("", None)
        #: Whether work that writes has failed, so that the current step's transaction must be discarded.
        self.has_failed_writes = False
        #: Called with the stage after each new failure.
        self.on_failure: Callable[[str], None] = lambda _stage: None
        #: Called when a retry begins.
        self.on_retry: Callable[[], None] = lambda: None

    def load(self) -> None:
        """Loads the reconcile errors that earlier leaders have stored, and begins to retry those objects.

        Call this when this manager becomes the leader.
        """
        self._entries = {
            (type(item), item.id): _Entry(item, item.reconcile_error)
            for item in objects_with_reconcile_error(self._store)
        }
        self._skipped.clear()
        for entry in self._entries.values():
            self._begin_retry(entry)

    @contextmanager
    def active(self, stage: str) -> Iterator[None]:
        """Returns a context in which `attempt` and `tolerate` catch exceptions and record them here, under `stage`."""
        token = _active.set(self)
        self.work = (stage, None)
        try:
            yield
        finally:
            _active.reset(token)

    def is_skipped(self, work: Work) -> bool:
        """Returns whether a control loop's work on an object must be skipped, because it failed and awaits a retry."""
        return bool(self._skipped) and _key(work) in self._skipped

    def skip(self, work: Work, error: Exception) -> None:
        """Records that a control loop's work on an object failed while writing, and skips it until its retry.

        The current step is flagged to be discarded, because its transaction may contain partial writes.
        """
        self.record(work, error).skipped.add(_key(work))
        self._skipped.add(_key(work))
        self.has_failed_writes = True

    def record(self, work: Work, error: Exception) -> _Entry:
        """Records a control loop's exception against the object that caused it, and schedules a retry with backoff."""
        stage, item = work
        marked = self._object_to_mark(item)
        key = (type(marked), marked.id)
        entry = self._entries.setdefault(key, _Entry(marked, is_retrying=True))
        if entry.is_retrying:  # Further failures before the next retry do not lengthen the backoff.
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

    def tolerate[Result](
        self, stage: str, item: StoreObject, work: Callable[..., Result], *arguments: Any
    ) -> Result | None:
        """Calls read-only `work` and returns its result, or records its exception against `item` and returns None."""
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
        """The monotonic time at which `review` must next run for a retry, or None if no object has an error."""
        return min((entry.due_s for entry in self._entries.values()), default=None)

    def review(self, *, is_idle: bool) -> bool:
        """Starts the retries of failed objects that are due, and clears the errors of objects that have recovered.

        An object whose spec was updated is retried at once.

        Args:
            is_idle: whether the control loops have done all their work, including that of earlier retries.

        Returns:
            Whether a retry has begun. The loops must then queue all their work again.
        """
        has_retries = False
        for key, entry in list(self._entries.items()):
            kind, object_id = key
            current = self._store.get(kind, object_id)
            is_due = entry.due_s <= self._clock.monotonic_s()
            if current is not None and _was_updated(entry.marked, current):  # The update may have removed the cause.
                entry.failures = 0
                entry.is_retrying = False
                is_due = True
            is_gone = current is None and kind is not Cluster  # A stage can fail before the Cluster object is created.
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
        """Returns and clears the (kind, ID) of the objects whose `reconcile_error` field `write_mark` must update."""
        keys, self._unwritten = sorted(self._unwritten, key=lambda key: key[1]), set()
        return [key for key in keys if key[0] in _MARKED_KINDS]

    def write_later(self, key: tuple[Kind, str]) -> None:
        """Queues an object again for `take_unwritten`, because the write of its `reconcile_error` field failed."""
        self._unwritten.add(key)

    def write_mark(self, transaction: Transaction, key: tuple[Kind, str]) -> None:
        """Sets or clears an object's stored `reconcile_error` field, to match the errors that are being tracked.

        A service that fails even while it is being removed is deleted instead, together with its tasks.
        """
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


def attempt[Result](item: StoreObject | None, work: Callable[..., Result], *arguments: Any) -> Result | None:
    """Calls `work`, which writes on behalf of `item`, and confines any exception to that object.

    Returns the work's result, or None if it raises or is skipped until a retry. After an exception, the error is
    recorded against `item`, and the control loops discard the current step.
    """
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


def tolerate[Result](item: StoreObject, work: Callable[..., Result], *arguments: Any) -> Result | None:
    """Calls `work`, which only reads `item`, and confines any exception to that object.

    Returns the work's result, or None if it raises, in which case the error is recorded against `item`.
    """
    errors = _active.get()
    if errors is None:
        return work(*arguments)
    stage, _ = errors.work
    return errors.tolerate(stage, item, work, *arguments)


def replay(observe: Callable[..., None], items: Iterable[StoreObject]) -> None:
    """Passes existing objects to a control loop's `observe` method as if they had just been created.

    An exception is recorded as that object's reconcile error, and the remaining objects are still passed.
    """
    for item in items:
        tolerate(item, observe, type(item), item.id, None, item)


def objects_with_reconcile_error(reader: StoreReader) -> list[Cluster | Node | Stack | Service | Network]:
    """Returns the stored objects whose `reconcile_error` field is set."""
    items: list[Any] = [item for kind in _MARKED_KINDS for item in reader.all(kind)]
    return [item for item in items if item.reconcile_error]


def _key(work: Work) -> tuple[object, ...]:
    stage, item = work
    if isinstance(item, Task):
        # Tasks are keyed by service and revision, because a repeated step gives new tasks different IDs. Tasks of other
        # revisions are not skipped, so that an update can succeed.
        return stage, item.service_id, item.spec_version
    return stage, item.id if item else None


def _was_updated(old: StoreObject, new: StoreObject) -> bool:
    return old is not new and any(
        getattr(old, name, None) != getattr(new, name, None) for name in ("spec", "pending_delete")
    )
