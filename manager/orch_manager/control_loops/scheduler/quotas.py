"""Holds back tasks that would exceed a quota.

Checking requests is not enough: global services grow with the cluster, rollbacks happen automatically, and old tasks
keep running while an update is paused or while they stop.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property

from orch_manager.control_loops.scheduler.placement import Placement
from orch_manager.state import task_states
from orch_manager.state.faults import attempt, tolerate
from orch_manager.state.quotas import (
    Usage,
    all_quotas,
    charged_memory_bytes,
    exceeded_reason,
    lacks_memory_limit,
    owner_name,
)
from orch_manager.state.volume_copies import copies_of, is_at_limit, local_volumes
from orch_manager.store.tables import StoreReader
from orch_model.access.stack_prefix import prefix_covers
from orch_model.services.modes import Slot, slot_of
from orch_model.services.task_counts import is_on_node
from orch_proto.objects_pb2 import Node, Refusal, Task
from orch_proto.specs_pb2 import Quota


class _Account:
    """The tasks on nodes that count against one quota."""

    def __init__(self, reader: StoreReader, quota: Quota) -> None:
        self._reader = reader
        self.quota = quota
        self.has_stopping_tasks = False
        self._used = Usage()
        self._memory_by_slot: dict[tuple[str, Slot], list[int]] = {}

    def refusal_reason(self, task: Task) -> str:
        if lacks_memory_limit(self.quota, task.spec):
            return f"the quota for {self.quota.prefix}* requires a memory limit"
        if any(not copies_of(self._reader, volume) for volume in local_volumes(task)) and self._has_all_volumes:
            return f"the quota for {self.quota.prefix}* allows no further volumes; ask an admin to remove unused ones"
        # The message omits usage figures, because each new message rewrites all waiting tasks.
        is_over = exceeded_reason(self.quota, self._used, self._with(task))
        return f"the quota for {self.quota.prefix}* is used up (see orch quota ls)" if is_over else ""

    @cached_property
    def _has_all_volumes(self) -> bool:
        return is_at_limit(self._reader, self.quota.prefix)

    def add(self, task: Task) -> None:
        self._used = self._with(task)
        self._slot(task).append(charged_memory_bytes(task.spec))
        self.has_stopping_tasks |= not task_states.should_run(task)

    def _slot(self, task: Task) -> list[int]:
        return self._memory_by_slot.setdefault((task.service_id, slot_of(task)), [])

    def _with(self, task: Task) -> Usage:
        slot = self._slot(task)
        return self._used - _slot_usage(slot) + _slot_usage([*slot, charged_memory_bytes(task.spec)])


def _slot_usage(memory_bytes: list[int]) -> Usage:
    """Returns a slot's usage.

    If it has several tasks, the smallest is not counted, so that updates can proceed when the quota is exhausted.
    """
    charged = sorted(memory_bytes)[1:] or memory_bytes
    return Usage(len(charged), sum(charged))


def within_quotas(reader: StoreReader, pending: Sequence[Task]) -> tuple[Sequence[Task], list[Placement]]:
    """Returns the pending tasks that may be placed, and why each of the others must wait."""
    if not (quotas := all_quotas(reader)):
        return pending, []
    owners = {owner_name(reader, task) for task in pending}
    accounts = [
        _Account(reader, quota) for quota in quotas if any(prefix_covers(quota.prefix, name) for name in owners)
    ]

    def accounts_of(task: Task) -> list[_Account]:
        name = owner_name(reader, task)
        return [account for account in accounts if prefix_covers(account.quota.prefix, name)]

    def charge(task: Task) -> None:
        for account in accounts_of(task):
            account.add(task)

    def admit(task: Task) -> None:
        if full := next((account for account in accounts_of(task) if account.refusal_reason(task)), None):
            refusal = Refusal(filter="quota", reason=full.refusal_reason(task))
            waiting.append(Placement(task, "", refusal.reason, awaits_stop=full.has_stopping_tasks, refusals=[refusal]))
        else:
            charge(task)
            admitted.append(task)

    for task in reader.all(Task) if accounts else ():
        if is_on_node(task) and task_states.node_is_up(reader.get(Node, task.node_id)):
            tolerate(task, charge, task)
    admitted: list[Task] = []
    waiting: list[Placement] = []
    for task in pending:
        attempt(task, admit, task)
    return admitted, waiting
