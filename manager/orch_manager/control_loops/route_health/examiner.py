"""Asks nodes to diagnose the tasks of failing routes, on behalf of the route health loop.

The calls run in the background, because a control loop cannot wait for a node's response.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

from orch_manager.control_loops.route_health.inquiry import Probe
from orch_proto.node_pb2 import NodeCall, NodeCallResult, TaskExamineCall
from orch_rpc.errors import OrchError
from orch_support.cancellation import TaskGroup

_AT_ONCE: Final = 8
_MOST_WAITING: Final = 256


class TaskExaminer:
    """A worker pool that asks nodes to diagnose why requests to a task fail, a few probes at a time.

    `ask` takes a node ID and a call, sends the call to that node, and returns the result.
    """

    def __init__(self, ask: Callable[[str, NodeCall], Awaitable[NodeCallResult]]) -> None:
        self._ask = ask
        self._event_loop = asyncio.get_running_loop()
        self._waiting: asyncio.Queue[Probe] = asyncio.Queue(_MOST_WAITING)

    def submit(self, probe: Probe) -> None:
        """Queues a probe. Thread-safe. If the queue is full, the probe is marked as done without findings."""
        self._event_loop.call_soon_threadsafe(self._enqueue, probe)

    async def run(self) -> None:
        """Sends the queued probes to their nodes and records the findings, until cancelled."""
        async with TaskGroup() as group:
            for _ in range(_AT_ONCE):
                group.create_task(self._work(), name="task-examination")

    def _enqueue(self, probe: Probe) -> None:
        if self._waiting.full():
            probe.is_done = True
        else:
            self._waiting.put_nowait(probe)

    async def _work(self) -> None:
        while True:
            probe = await self._waiting.get()
            call = NodeCall(task_examine=TaskExamineCall(task_id=probe.task.id, port=probe.port))
            with suppress(OrchError):
                result = await self._ask(probe.task.node_id, call)
                probe.findings = frozenset(result.task_examine.findings)
            probe.is_done = True
