"""Rate-limits the store writes that each node causes. Excess reports are delayed, never dropped."""

import asyncio
from collections.abc import Sequence
from typing import Final

from orch_manager.clock import Clock
from orch_manager.dispatcher.iteration_limit import IterationLimit
from orch_manager.dispatcher.task_statuses import drop_reason
from orch_manager.store.store import Store
from orch_proto import defaults
from orch_proto.dispatcher_pb2 import Replacement, TaskStatusUpdate
from orch_proto.objects_pb2 import NodeDescription, Task
from orch_rpc.audit import record_refusal
from orch_rpc.audit_wording import AuditAction
from orch_rpc.authorization import current_call
from orch_rpc.errors import Denial
from orch_rpc.rate_limit import RateLimit

#: The fixed cost that is charged for a commit or a new task, in addition to its size.
_WRITE_BYTES: Final = 16 * 1024
#: The fixed cost of a node description. It is higher, because a description wakes the scheduler, is logged, and can
#: affect every other node.
_DESCRIPTION_BYTES: Final = 16 * _WRITE_BYTES
_REPORTS_PER_ITERATION: Final = 16


class WriteBudget:
    """Rate-limits the store writes that each node causes, in bytes, by delaying the node's reports.

    The budgets outlive sessions, so a node cannot reset its budget by reconnecting.
    """

    def __init__(self, store: Store, clock: Clock) -> None:
        #: Limits how many status reports, of all nodes together, are started in one iteration of the event loop.
        self.report_limit = IterationLimit(_REPORTS_PER_ITERATION)
        self._store = store
        self._clock = clock
        self._rate = RateLimit(defaults.NODE_WRITE_BYTES_PER_SECOND, defaults.NODE_WRITE_BURST_BYTES)
        self._reports = RateLimit(1000 / defaults.LIMIT_REPORT_INTERVAL_MS, 0)

    async def admit_description(self, node_id: str, description: NodeDescription) -> None:
        """Waits until a node's rate limit allows its description to be stored, and charges the cost."""
        await self._spend(node_id, "descriptions", _DESCRIPTION_BYTES + description.ByteSize())

    async def admit_volume_writes(self, node_id: str) -> None:
        """Waits until a node's rate limit allows a write to the records of its volumes, and charges the cost.

        A node causes such writes when it reports changed fences, and when it shuts down.
        """
        await self._spend(node_id, "reports about volumes", _DESCRIPTION_BYTES)

    async def admit_statuses(
        self, node_id: str, replacements: Sequence[Replacement], updates: Sequence[TaskStatusUpdate]
    ) -> None:
        """Waits until a node's rate limit allows its status report to be stored, and charges the cost.

        An update that advances a task's state is free, because a task has only a few states.
        """
        cost = sum(_WRITE_BYTES + self._store.size_of(Task, replacement.replaces) for replacement in replacements)
        for update in updates:
            task = self._store.get(Task, update.task_id)
            if task is None or drop_reason(task, update, node_id) or update.status.state <= task.status.state:
                cost += self._store.size_of(Task, update.task_id) + update.ByteSize()
        if cost:
            await self._spend(node_id, "task statuses", _WRITE_BYTES + cost)

    async def _spend(self, node_id: str, kind: str, cost_bytes: int) -> None:
        while True:
            now_s = self._clock.monotonic_s()
            delay_s = self._rate.delay_s((node_id, kind), now_s)
            if not delay_s:
                break
            if not self._reports.delay_s(node_id, now_s):
                self._reports.charge(node_id, now_s)
                action = AuditAction(f"send too many {kind}, which are delayed", object_id=node_id)
                record_refusal("Dispatcher/Attach", current_call().caller, action, Denial.LIMIT)
            await asyncio.sleep(max(delay_s, 0.01))
        self._rate.charge((node_id, kind), now_s, cost_bytes)
