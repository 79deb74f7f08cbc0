"""Watches the services and tasks that a wait evaluates.

Updates are rate-limited according to the number of tasks.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import AsyncGenerator, Sequence
from contextlib import suppress
from typing import Final

from orch._connection.connection import CALL_TIMEOUT_S, Connection
from orch._watched_copy import WatchedChange, WatchedCopy
from orch_model.services.task_counts import down_nodes
from orch_proto.control_pb2 import Filter, WatchRequest
from orch_proto.objects_pb2 import Node, Service, Task
from orch_proto.types_pb2 import OBJECT_KIND_NODE, OBJECT_KIND_SERVICE, OBJECT_KIND_TASK
from orch_rpc.errors import OutcomeUnknown, ResourceExhausted, Unavailable
from orch_support.waiting import wait_for_event

# The shortest pause after a change, which batches bursts of changes without a noticeable delay.
COALESCE_S: Final = 0.02
# The pause between ticks grows by this much per task, because callers evaluate every task at each tick.
_TICK_PER_TASK_S: Final = 0.0002
_LONGEST_PAUSE_S: Final = 0.5


class StackState:
    """A local copy of the services and tasks that a wait watches, and of the nodes that are down.

    The services usually belong to one stack.
    """

    def __init__(self, name: str) -> None:
        self.name: Final = name
        self.services: dict[str, Service] = {}
        #: The tasks, by service ID and then by task ID.
        self.tasks: dict[str, dict[str, Task]] = {}
        #: The nodes that are down, by ID.
        self.down: dict[str, Node] = {}

    def apply(self, changes: Sequence[WatchedChange]) -> None:
        """Updates the services, tasks and down nodes with the changes that a `WatchedCopy` has reported."""
        for kind, item, is_removed in changes:
            if kind == "node":
                self.down.pop(item.id, None)
                if not is_removed:
                    self.down.update(down_nodes([item]))  # the watch also reports a node that has returned
                continue
            by_id = self.services if kind == "service" else self.tasks.setdefault(item.service_id, {})
            if is_removed:
                by_id.pop(item.id, None)
            else:
                by_id[item.id] = item

    def tasks_of(self, service_id: str) -> list[Task]:
        """Returns all tasks of a service, including finished ones."""
        return list(self.tasks.get(service_id, {}).values())

    def task_count(self) -> int:
        """Returns the number of tasks in any state."""
        return sum(map(len, self.tasks.values()))


async def follow(
    connection: Connection, state: StackState, filters: Sequence[Filter], deadline: float, *, tick_s: float = math.inf
) -> AsyncGenerator[None, None]:
    """Keeps `state` up to date through a watch, and yields after each batch of changes until the deadline.

    The more tasks there are, the less often it yields. It reconnects if the manager fails.

    Args:
        connection: its notice handler is told when contact is lost or restored.
        state: the copy to keep up to date.
        filters: select the objects to watch.
        deadline: the ``time.monotonic()`` value at which to stop.
        tick_s: also yield after this many seconds without a change, or after longer for a large stack.

    Raises:
        OrchError: the manager rejected the watch.
        Unavailable: contact was lost and not restored in time.
    """
    changed = asyncio.Event()
    copy = WatchedCopy(connection, _request(filters), f"watch {state.name}")

    async def read() -> None:
        async with copy:
            while True:
                state.apply(await copy.next_changes())
                changed.set()

    # Read in a separate task, also during the pauses, because the manager ends a watch that is read too slowly.
    reader = asyncio.create_task(read())
    reader.add_done_callback(lambda _: changed.set())
    try:
        while (remaining_s := deadline - time.monotonic()) > 0:
            await wait_for_event(changed, min(remaining_s, max(tick_s, _shortest_tick_s(state))))
            if reader.done():
                reader.result()  # The reader only ends with an error, which this raises.
            has_changed = changed.is_set()
            changed.clear()
            if copy.is_live:
                yield
            if has_changed:
                await asyncio.sleep(max(COALESCE_S, min(_shortest_tick_s(state), _LONGEST_PAUSE_S)))
        if copy.outage is not None:
            raise copy.outage.failure()
    finally:
        reader.cancel()
        await asyncio.gather(reader, return_exceptions=True)


def _shortest_tick_s(state: StackState) -> float:
    return state.task_count() * _TICK_PER_TASK_S


def _request(filters: Sequence[Filter]) -> WatchRequest:
    kinds = [OBJECT_KIND_NODE, OBJECT_KIND_SERVICE, OBJECT_KIND_TASK]
    return WatchRequest(kinds=kinds, filters=filters, brief=True, down_nodes=True, batched=True)


async def read_current(connection: Connection, name: str, filters: Sequence[Filter]) -> StackState | None:
    """Returns a fresh, linearizable snapshot of the objects that `filters` select, or None if that fails.

    A wait uses it to confirm its outcome. A quiet watch does not prove that nothing has changed, because its manager
    may have frozen a moment ago.
    """
    state = StackState(name)
    copy = WatchedCopy(connection, _request(filters), f"read the state of {name}")
    with suppress(Unavailable, OutcomeUnknown, ResourceExhausted, TimeoutError):
        async with copy, asyncio.timeout(CALL_TIMEOUT_S):
            state.apply(await copy.load())
            return state
    return None
