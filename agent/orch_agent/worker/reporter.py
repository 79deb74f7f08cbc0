"""Sends each task's latest status to the leader in batches, until it is acknowledged.

Replacement tasks that the agent created while offline are reported too, ahead of their statuses.
"""

import asyncio
from collections.abc import Callable, Collection, Iterable
from itertools import islice
from typing import Final

from orch_proto import defaults
from orch_proto import dispatcher_pb2 as dispatcher
from orch_proto import types_pb2 as types
from orch_rpc.batching import by_size
from orch_support.clock import now_unix_ms
from orch_support.waiting import wait_for_event, wait_until

#: While at least `BURST_TASKS` tasks are starting, batches are sent at most once per `_BURST_INTERVAL_S`.
BURST_TASKS: Final = 8
_BURST_INTERVAL_S: Final = 0.25
#: The states in which a task counts as starting. READY is left out, because a task can wait there for the leader.
_STARTING_STATES: Final = {types.TASK_STATE_ACCEPTED, types.TASK_STATE_PREPARING, types.TASK_STATE_STARTING}


class StatusReporter:
    """Buffers task statuses until the leader has acknowledged them, and groups them into batches.

    Only one batch is in flight at a time, so a quiet node reports immediately and a busy node sends large batches. Only
    a task's latest status is kept, because its observed state only moves forward.

    The exception is a batch that has only RUNNING statuses: the next batch does not wait for its acknowledgement. The
    leader may therefore delay that acknowledgement and send it with the resulting endpoints, which saves a message.

    Each batch costs the cluster a commit, a step of the control loops and a broadcast, however few statuses it has. So
    during a burst of starts, the reporter waits a moment for further statuses.
    """

    def __init__(self) -> None:
        self._queued: dict[str, types.TaskStatus] = {}
        self._in_flight: dict[str, types.TaskStatus] = {}
        self._replacements: dict[str, dispatcher.Replacement] = {}
        self._replacements_in_flight: dict[str, dispatcher.Replacement] = {}
        self._batch = 0
        self._ack_may_wait = False
        self._changed = asyncio.Event()
        self._starting: set[str] = set()
        #: When the next batch of a burst is due, in the event loop's time.
        self._burst_due_s = 0.0
        #: Called with the IDs of the tasks whose final status the leader has acknowledged.
        self.on_final_acknowledged: Callable[[Collection[str]], None] = lambda _task_ids: None

    def report(self, task_id: str, status: types.TaskStatus) -> None:
        """Queues a task's status for the leader, replacing any earlier status of the task that has not been sent."""
        self._queued[task_id] = _shortened(status)
        if status.state in _STARTING_STATES:
            self._starting.add(task_id)
        else:
            self._starting.discard(task_id)
        self._changed.set()

    def report_replacement(self, replacement: dispatcher.Replacement) -> None:
        """Queues the report of a replacement task that this node has created without a leader.

        It must be queued after the task that it replaces.
        """
        self._replacements[replacement.task_id] = replacement
        self._changed.set()

    def forget(self, task_id: str) -> None:
        """Drops the queued updates of a task that the leader no longer tracks."""
        for updates in (self._queued, self._in_flight, self._replacements, self._replacements_in_flight):
            updates.pop(task_id, None)
        self._starting.discard(task_id)

    def is_acknowledged(self, task_id: str) -> bool:
        """Returns whether the leader has acknowledged the task's latest status."""
        return task_id not in self._queued and task_id not in self._in_flight

    def session_ended(self) -> None:
        """Requeues the unacknowledged updates when the session ends, because they may not have reached the leader."""
        self._queued = {**self._in_flight, **self._queued}
        self._replacements = {**self._replacements_in_flight, **self._replacements}
        self._in_flight = {}
        self._replacements_in_flight = {}
        self._changed.set()

    def acknowledged(self, batch: int) -> None:
        """Records that the leader has committed a batch, so that the next can be sent. Older batches are ignored."""
        if batch == self._batch:
            ended = [key for key, status in self._in_flight.items() if status.state >= types.TASK_STATE_COMPLETE]
            self._in_flight = {}
            self._replacements_in_flight = {}
            self._changed.set()
            if ended:
                self.on_final_acknowledged(ended)

    async def next_batch(self) -> dispatcher.StatusBatch:
        """Waits until the next batch of queued updates may be sent, marks it as in flight, and returns it.

        Normally, that is when the leader has acknowledged the previous batch.
        """
        await self._until_batch_due()
        self._batch += 1
        replacements = _first_batch(
            self._replacements.values(), lambda item: item.ByteSize() + self._size_of(item.replaces)
        )
        by_id = {item.task_id: item for item in replacements}
        # Only a finished task can be replaced, so the old task's status must be in the same batch.
        replaced_ids = [item.replaces for item in replacements]
        first = {task_id: self._queued[task_id] for task_id in replaced_ids if task_id in self._queued}
        # The leader would drop the status of a task that it does not know yet.
        ready = (
            task_id for task_id in {**first, **self._queued} if task_id in by_id or task_id not in self._replacements
        )
        chosen = first | {task_id: self._queued[task_id] for task_id in _first_batch(ready, self._size_of)}
        for task_id in chosen:
            del self._queued[task_id]
        for task_id in by_id:
            del self._replacements[task_id]
        are_running = all(status.state == types.TASK_STATE_RUNNING for status in chosen.values())
        self._ack_may_wait = are_running and not by_id and not self._in_flight
        self._in_flight = self._in_flight | chosen
        self._replacements_in_flight = by_id
        return dispatcher.StatusBatch(
            batch=self._batch,
            ack_may_wait=self._ack_may_wait,
            sent_at_unix_ms=now_unix_ms(),
            updates=[dispatcher.TaskStatusUpdate(task_id=task_id, status=status) for task_id, status in chosen.items()],
            replacements=by_id.values(),
        )

    async def _until_batch_due(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            await wait_until(self._may_send, self._changed)
            if len(self._starting) < BURST_TASKS or loop.time() >= self._burst_due_s:
                break
            self._changed.clear()
            await wait_for_event(self._changed, self._burst_due_s - loop.time())
        self._burst_due_s = loop.time() + _BURST_INTERVAL_S

    def _may_send(self) -> bool:
        has_updates = bool(self._queued or self._replacements)
        is_in_flight = bool(self._in_flight or self._replacements_in_flight)
        return has_updates and (not is_in_flight or self._ack_may_wait)

    def _size_of(self, task_id: str) -> int:
        return self._queued[task_id].ByteSize() if task_id in self._queued else 0


def _first_batch[T](items: Iterable[T], size_of: Callable[[T], int]) -> list[T]:
    return next(by_size(islice(items, defaults.STATUS_BATCH_ITEMS), size_of), [])


def _shortened(status: types.TaskStatus) -> types.TaskStatus:
    """Returns the status with long text truncated. An error may quote a command or path of any length."""
    if max(len(status.message), len(status.error)) <= defaults.STATUS_TEXT_LENGTH:
        return status
    short = types.TaskStatus()
    short.CopyFrom(status)
    half = (defaults.STATUS_TEXT_LENGTH - 1) // 2
    short.message, short.notice, short.error = (
        text if len(text) <= defaults.STATUS_TEXT_LENGTH else f"{text[:half]}…{text[-half:]}"
        for text in (status.message, status.notice, status.error)
    )
    return short
