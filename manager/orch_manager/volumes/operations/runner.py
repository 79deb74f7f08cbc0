"""Runs all operations on the leader, and keeps their records in the store.

An operation belongs to the runner and not to the client that has asked for it, so it continues if that client leaves.
It ends with this manager's leadership, and the next leader records it as failed.
"""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from typing import Final

from orch_manager import background
from orch_manager.clock import IdSource
from orch_manager.errors import LeaderRequired, translate_errors
from orch_manager.state.volumes.copies import locked_copies
from orch_manager.store.schema import copy_of
from orch_manager.store.store import Store
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import Transaction
from orch_manager.volumes.operations import locks
from orch_model.volumes.operations import ACTIVITIES, is_open, locked_volumes
from orch_proto import defaults
from orch_proto.node_pb2 import RelayOutput
from orch_proto.objects_pb2 import Operation, VolumeCopy
from orch_rpc.authorization import current_call
from orch_rpc.errors import (
    Cancelled,
    FailedPrecondition,
    Internal,
    InvalidArgument,
    NotFound,
    OrchError,
    Unavailable,
    from_call_error,
)
from orch_support import loggers
from orch_support.cancellation import CancellationGuard

_log = loggers.get("volumes")
_RECHECK_S: Final = 10.0
_KEPT_OUTPUTS: Final = 4096
_ERROR_CHARACTERS: Final = 4096


class OperationRun:
    """The part of an operation that is only in the leader's memory: its asyncio task and its output."""

    def __init__(self, operation_id: str, what: str, author: str) -> None:
        self.id = operation_id
        #: Empty if the leader or a node's shutdown has started the operation.
        self.author = author
        #: The first part of error messages.
        self.what = what
        self.task: asyncio.Task[None] | None = None
        #: Whether the work has ended, and its error. The followers learn that only once the record is closed.
        self.has_ended = False
        self.error: OrchError | None = None
        self.cancel_reason = "the operation was cancelled"
        self._is_end_announced = False
        #: The outputs with their serial numbers, by which each follower knows what it has already sent.
        self._outputs: deque[tuple[int, RelayOutput]] = deque(maxlen=_KEPT_OUTPUTS)
        self._serial = 0
        self._changed = asyncio.Event()

    def report(self, output: RelayOutput) -> None:
        """Adds an output for the followers. It never blocks, and new byte counts replace the previous ones."""
        if _has_counts(output) and self._outputs and _has_counts(self._outputs[-1][1]):
            self._outputs.pop()
        self._serial += 1
        self._outputs.append((self._serial, output))
        self._wake_followers()

    def announce_end(self) -> None:
        """Tells the followers that the operation has ended."""
        self._is_end_announced = True
        self._wake_followers()

    def _wake_followers(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    def cancel(self) -> None:
        """Cancels the operation's task, without waiting for it to end."""
        if self.task is not None:
            self.task.cancel()

    async def follow(self) -> AsyncGenerator[RelayOutput]:
        """Yields the outputs from the beginning until the operation ends, and then raises its error, if it has one."""
        sent = 0
        while sent < self._serial or not self._is_end_announced:
            if sent == self._serial:
                await self._changed.wait()
            unsent = [output for serial, output in self._outputs if serial > sent]
            sent = self._serial
            for output in unsent:
                yield output
        if self.error is not None:
            raise self.error

    async def wait(self) -> None:
        """Waits for an operation that has no client, and logs its warnings. Cancelling the wait cancels it too."""
        try:
            async for output in self.follow():
                if output.warning:
                    _log.warning("operation.warning", operation=self.id, reason=output.warning)
        finally:
            self.cancel()


class OperationRunner:
    """Starts, follows and cancels operations while this manager leads."""

    def __init__(self, store: Store, ids: IdSource) -> None:
        self._store = store
        self._ids = ids
        self._is_running = False
        #: The operations of this term of leadership that still run or still have a record, by ID.
        self._runs: dict[str, OperationRun] = {}
        self._wake = asyncio.Event()
        #: Whether an operation has ended since the last step.
        self._has_ended = False

    async def run(self) -> None:
        """Records the end of each operation, including those of earlier leaders. Runs while this manager leads."""
        self._is_running = True
        try:
            await background.repeat("operations", self._step, self._wake)
        finally:
            self._is_running = False
            runs, self._runs = list(self._runs.values()), {}
            for run in runs:
                run.cancel()
                if run.has_ended:
                    run.announce_end()
            await asyncio.gather(*(run.task for run in runs if run.task), return_exceptions=True)

    async def _step(self) -> float | None:
        await self._record_ends()
        # A write of the last operation whose outcome was unknown can still take effect, so look once more.
        has_ended, self._has_ended = self._has_ended, False
        return _RECHECK_S if has_ended else None

    def _end(self, run: OperationRun, error: OrchError | None) -> None:
        run.has_ended, run.error = True, error
        if run.id not in self._runs:  # The next leader closes the record.
            run.announce_end()
        self._has_ended = True
        self._wake.set()

    async def start(
        self, what: str, record: Operation, work: Callable[[OperationRun], Awaitable[None]]
    ) -> OperationRun:
        """Stores an operation's record, which locks its volumes, and starts its work in the background.

        Args:
            what: the first part of error messages.
            record: the operation's kind and volumes.
            work: does the operation. It runs with the rights of the current caller.

        Raises:
            OrchError: this manager does not lead, or another operation has locked one of the volumes.
        """
        call = current_call()
        run = OperationRun(self._ids.new(), what, call.caller.author if call.method.startswith("Control/") else "")
        operation = Operation(id=run.id, phase=Operation.PHASE_RUNNING, author=run.author, team=call.caller.team)
        operation.MergeFrom(record)

        def write(transaction: Transaction) -> None:
            self._write_ends(transaction)
            self.require_unlocked(transaction, what, locked_volumes(operation))
            transaction.create(copy_of(operation))

        async def do_work() -> None:
            with CancellationGuard():
                await work(run)

        if not self._is_running:
            raise LeaderRequired(what)
        self._runs[run.id] = run
        try:
            with translate_errors(what):
                await self._store.update(write, reason="start operation")
        except BaseException:
            # The record may have been written nevertheless, and must then be closed.
            self._end(run, Cancelled(what, "it was interrupted before it began", "repeat the command"))
            raise
        if run.id not in self._runs:
            raise _leader_changed(what)
        run.task = asyncio.create_task(do_work(), name="operation")
        run.task.add_done_callback(lambda task: self._end(run, self._error_of(run, task)))
        return run

    def _error_of(self, run: OperationRun, task: asyncio.Task[None]) -> OrchError | None:
        if task.cancelled():
            return Cancelled(run.what, run.cancel_reason) if self._is_running else _leader_changed(run.what)
        error = task.exception()
        if error is None or isinstance(error, OrchError):
            return error
        if isinstance(error, Exception):
            background.report_error("operations", error)
        return Internal(run.what, f"{type(error).__name__}: {error}", "this is a bug in orch; see the leader's log")

    def require_unlocked(self, reader: StoreReader, what: str, volumes: Sequence[str]) -> None:
        """Raises `FailedPrecondition` if a running operation has locked one of the volumes."""
        for volume in volumes:
            for other in reader.find(Operation, locks=volume):
                if self._is_under_way(other.id):
                    why = f"operation {other.id} is {ACTIVITIES[other.kind]} {volume}"
                    raise FailedPrecondition(what, why, "try again when that has finished; see orch operation ls")

    async def follow(self, reference: str) -> AsyncGenerator[RelayOutput]:
        """Yields an operation's output until it ends, and then raises its error, if it has one."""
        operation = await self._find(f"cannot follow operation {reference}", reference)
        if run := self._runs.get(operation.id):
            async for output in run.follow():
                yield output
        elif operation.HasField("error"):  # An earlier leader ran it, so its output is gone.
            error = operation.error
            raise from_call_error(error.code, f"operation {operation.id} did not succeed\n{error.why}\n{error.advice}")

    async def cancel(self, reference: str) -> Operation:
        """Cancels an operation, waits until its volumes are unlocked, and returns its record.

        Raises:
            OrchError: the caller has no such operation, or it is too late.
        """
        what = f"cannot cancel operation {reference}"
        operation = await self._find(what, reference)
        if operation.phase == Operation.PHASE_SWITCHING:
            raise FailedPrecondition(what, "it is already switching to the new data")
        task = self._runs[operation.id].task if self._is_under_way(operation.id) else None
        if task is None or not is_open(operation):
            raise FailedPrecondition(what, "it is not running", "see orch operation ls --all")
        task.cancel()
        await asyncio.wait([task])
        await self._record_ends()
        return self._store.get(Operation, operation.id) or operation

    async def cancel_for_failover(self, volumes: Sequence[str]) -> None:
        """Cancels the operations that have locked some volumes, and waits until the volumes are unlocked.

        Even one that is switching is cancelled, because it may be waiting for the disk that has failed.
        """
        ids = {operation.id for volume in volumes for operation in self._store.find(Operation, locks=volume)}
        runs = [self._runs[each] for each in ids if self._is_under_way(each)]
        for run in runs:
            run.cancel_reason = "the volume's node has lost its lease, so the volume is failing over to its standby"
            run.cancel()
        if tasks := [run.task for run in runs if run.task]:
            await asyncio.wait(tasks)
        await self._record_ends()

    async def _find(self, what: str, reference: str) -> Operation:
        with translate_errors(what):
            await self._store.read_barrier()
        await self._record_ends()
        found = [each for each in visible_operations(self._store) if reference and each.id.startswith(reference)]
        if not found:
            raise NotFound(what, "there is no such operation", "see orch operation ls --all")
        if len(found) > 1:
            raise InvalidArgument(what, "several operations match", "give more of its ID")
        return found[0]

    # ---- the end of an operation ---------------------------------------------------------------------

    def _is_under_way(self, operation_id: str) -> bool:
        return operation_id in self._runs and not self._runs[operation_id].has_ended

    def _unrecorded_ends(self, reader: StoreReader) -> list[Operation]:
        return [each for each in reader.all(Operation) if is_open(each) and not self._is_under_way(each.id)]

    def _abandoned_copies(self, reader: StoreReader) -> list[VolumeCopy]:
        return [copy for copy in locked_copies(reader) if not self._is_under_way(copy.lock.operation_id)]

    async def _record_ends(self) -> None:
        """Closes the records first and then tells the followers, so that their next command finds the volumes free."""
        ended = [run for run in self._runs.values() if run.has_ended]
        try:
            if self._unrecorded_ends(self._store) or self._abandoned_copies(self._store):
                with translate_errors("cannot record the end of an operation"):
                    await self._store.update(self._write_ends, reason="end operation")
        finally:
            for run in ended:
                run.announce_end()
        for run in ended:
            if self._store.get(Operation, run.id) is None:
                self._runs.pop(run.id, None)

    def _write_ends(self, transaction: Transaction) -> None:
        """Closes the records of operations that no longer run, unlocks their copies, and deletes the oldest records."""
        for copy in self._abandoned_copies(transaction):
            locks.release(transaction, copy)
        for stored in self._unrecorded_ends(transaction):
            run = self._runs.get(stored.id)
            error = run.error if run else _leader_changed("the operation has failed")
            operation = copy_of(stored)
            operation.phase = Operation.PHASE_SUCCEEDED
            if error is not None:
                operation.phase = Operation.PHASE_CANCELLED if isinstance(error, Cancelled) else Operation.PHASE_FAILED
                operation.error.code = error.code.name
                operation.error.why = (error.why or error.what)[:_ERROR_CHARACTERS]
                operation.error.advice = error.advice[:_ERROR_CHARACTERS]
            transaction.update(operation)
        finished = [each for each in transaction.all(Operation) if not is_open(each)]
        finished.sort(key=lambda each: each.meta.updated_at_unix_ms)
        for old in finished[: -defaults.FINISHED_OPERATIONS]:
            transaction.delete(Operation, old.id)


def visible_operations(reader: StoreReader) -> list[Operation]:
    """Returns the operations that the current caller may see, oldest first. A team sees only its members'."""
    caller = current_call().caller
    visible = (each for each in reader.all(Operation) if caller.may_see(each.team))
    return sorted(visible, key=lambda each: each.meta.created_at_unix_ms)


def _has_counts(output: RelayOutput) -> bool:
    return output.HasField("progress") and not output.progress.text


def _leader_changed(what: str) -> Unavailable:
    return Unavailable(what, "the leader has changed", "repeat the command")
