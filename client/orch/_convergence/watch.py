"""Keeps a local copy of a stack's services and tasks up to date from the manager's watch stream."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import AsyncGenerator, Sequence
from contextlib import suppress
from typing import Final

from orch._connection.connection import CALL_TIMEOUT_S, Connection, closing_call
from orch._connection.notices import Notice
from orch._connection.reconnect import Outage
from orch_model.services.task_counts import down_nodes
from orch_proto.control_pb2 import (
    WATCH_ACTION_REMOVED,
    WATCH_ACTION_SNAPSHOT_END,
    Filter,
    WatchEvent,
    WatchRequest,
)
from orch_proto.objects_pb2 import Node, Object, Service, Task
from orch_proto.types_pb2 import OBJECT_KIND_NODE, OBJECT_KIND_SERVICE, OBJECT_KIND_TASK
from orch_rpc.errors import OrchError, OutcomeUnknown, OutOfDate, ResourceExhausted, Unavailable, rpc_errors

COALESCE_S: Final = 0.02  # batches bursts of changes without a noticeable delay
_TICK_PER_TASK_S: Final = 0.0002  # callers evaluate every task at each tick
_LONGEST_PAUSE_S: Final = 0.5


class StackState:
    """A local copy of one stack. ``complete`` is true once the initial snapshot has arrived."""

    def __init__(self, name: str) -> None:
        self.name: Final = name
        self.services: dict[str, Service] = {}
        self.tasks: dict[str, dict[str, Task]] = {}
        #: The nodes that are down, by ID.
        self.down: dict[str, Node] = {}
        self.complete = False
        #: Set while there is no contact with a manager.
        self.outage: Outage | None = None

    def clear(self) -> None:
        """Discards the state in preparation for a new snapshot."""
        self.services.clear()
        self.tasks.clear()
        self.down.clear()
        self.complete = False

    def apply(self, event: WatchEvent) -> None:
        """Applies a watch event."""
        if event.action == WATCH_ACTION_SNAPSHOT_END:
            self.complete = True
            return
        for item in event.objects or [event.object]:
            self._apply(item, removed=event.action == WATCH_ACTION_REMOVED)

    def _apply(self, item: Object, *, removed: bool) -> None:
        which = item.WhichOneof("object")
        if which == "service":
            if removed:
                self.services.pop(item.service.id, None)
            else:
                self.services[item.service.id] = item.service
        elif which == "task":
            own = self.tasks.setdefault(item.task.service_id, {})
            if removed:
                own.pop(item.task.id, None)
            else:
                own[item.task.id] = item.task
        elif which == "node":
            self.down.pop(item.node.id, None)
            self.down.update(down_nodes([] if removed else [item.node]))

    def tasks_of(self, service_id: str) -> list[Task]:
        """Returns all tasks of a service, including finished ones."""
        return list(self.tasks.get(service_id, {}).values())

    def task_count(self) -> int:
        """Returns the number of tasks in any state."""
        return sum(map(len, self.tasks.values()))


async def follow(
    connection: Connection, state: StackState, filters: Sequence[Filter], deadline: float, *, tick_s: float = math.inf
) -> AsyncGenerator[None, None]:
    """Yields whenever ``state`` changes, less often for a large stack. Reconnects if the manager fails.

    Args:
        connection: is told when contact is lost or restored.
        state: the copy to keep up to date.
        filters: selects the objects to watch.
        deadline: the ``time.monotonic()`` value at which to stop.
        tick_s: also yields after this many seconds without a change; less often for a large stack.

    Raises:
        OrchError: the manager rejected the watch.
        Unavailable: contact was lost and not restored in time.
    """
    changed = asyncio.Event()
    reader = asyncio.create_task(_read(connection, state, filters, changed))
    waiter: asyncio.Task[bool] | None = None
    try:
        while (remaining := deadline - time.monotonic()) > 0:
            waiter = waiter or asyncio.create_task(changed.wait())
            wait_s = min(remaining, max(tick_s, state.task_count() * _TICK_PER_TASK_S))
            await asyncio.wait({waiter, reader}, timeout=wait_s, return_when=asyncio.FIRST_COMPLETED)
            if reader.done():
                reader.result()
                return
            if waiter.done():
                waiter = None
                changed.clear()
                if state.complete:
                    yield
                await asyncio.sleep(max(COALESCE_S, min(state.task_count() * _TICK_PER_TASK_S, _LONGEST_PAUSE_S)))
            elif state.complete:
                yield
        if state.outage is not None:
            raise state.outage.failure()
    finally:
        for task in (reader, waiter):
            if task is not None:
                task.cancel()
        await asyncio.gather(*(task for task in (reader, waiter) if task is not None), return_exceptions=True)


def _request(filters: Sequence[Filter]) -> WatchRequest:
    kinds = [OBJECT_KIND_NODE, OBJECT_KIND_SERVICE, OBJECT_KIND_TASK]
    return WatchRequest(kinds=kinds, filters=filters, brief=True, down_nodes=True, batched=True)


async def read_current(connection: Connection, name: str, filters: Sequence[Filter]) -> StackState | None:
    """Reads a linearizable snapshot of a stack. Returns None if no manager can provide one now.

    A silent watch does not prove that nothing has happened: its manager may have frozen a moment ago.
    """
    state = StackState(name)
    with suppress(Unavailable, OutcomeUnknown, ResourceExhausted), rpc_errors(f"read the state of {name}"):
        async with closing_call(connection.control.Watch(_request(filters), timeout=CALL_TIMEOUT_S)) as events:
            async for event in events:
                state.apply(event)
                if state.complete:
                    return state
    return None


async def _read(connection: Connection, state: StackState, filters: Sequence[Filter], changed: asyncio.Event) -> None:
    """Reads the stream into ``state``, and reopens it after a temporary failure."""
    action = f"watch {state.name}"
    state.clear()
    while True:
        cause: OrchError = Unavailable(f"cannot {action}", "the manager ended the stream")
        try:
            with rpc_errors(action):
                async for event in connection.control.Watch(_request(filters)):
                    state.apply(event)
                    if state.complete:
                        if state.outage is not None:
                            state.outage = None
                            connection.on_notice(Notice("reconnected"))
                        changed.set()
        except (Unavailable, OutcomeUnknown, OutOfDate, ResourceExhausted) as error:
            cause = error
        state.clear()
        if state.outage is None:
            state.outage = Outage(cause)
            connection.on_notice(state.outage.notice)
        await state.outage.pause()
