"""Enforces team quotas in the scheduler, by keeping tasks that would exceed a quota from getting a node.

Checking API requests is not enough: global services grow with the cluster, rollbacks happen automatically, and old
tasks keep running while an update is paused or while they stop.
"""

from collections.abc import Sequence
from functools import cache, partial

from orch_manager.scheduling.placement import Placement
from orch_manager.scheduling.volumes import VolumeIndex
from orch_manager.state import task_states
from orch_manager.state.owners import all_teams
from orch_manager.state.quotas import Usage, charged_memory_bytes, exceeded_reason, lacks_memory_limit
from orch_manager.state.reconcile_errors import attempt
from orch_manager.state.volumes.copies import is_at_limit, local_volumes
from orch_manager.store.schema import Kind
from orch_manager.store.tables import StoreReader
from orch_model.access.teams import has_quota
from orch_model.services.modes import Slot, slot_of
from orch_model.services.task_counts import is_on_node
from orch_proto.objects_pb2 import Node, Refusal, Task
from orch_proto.specs_pb2 import Team


class _Account:
    """The quota usage of one team: its tasks that are assigned to nodes, and the memory that they are charged."""

    def __init__(self, team: Team) -> None:
        self.team = team
        self.stopping: set[str] = set()
        self._used = Usage()
        self._memory_by_slot: dict[tuple[str, Slot], list[int]] = {}
        self._charges: dict[str, tuple[tuple[str, Slot], int]] = {}

    def refusal_reason(self, task: Task, *, lacks_volumes: bool) -> str:
        if lacks_memory_limit(self.team, task.spec):
            return f"the quota of team {self.team.name} requires a memory limit"
        if lacks_volumes:
            return f"the quota of team {self.team.name} allows no further volumes; ask an admin to remove unused ones"
        # The message omits usage figures, because each new message rewrites all waiting tasks.
        slot = self._memory_by_slot.get((task.service_id, slot_of(task)), [])
        after = self._used - _slot_usage(slot) + _slot_usage([*slot, charged_memory_bytes(task.spec)])
        is_over = exceeded_reason(self.team, self._used, after)
        return f"the quota of team {self.team.name} is used up (see orch team ls)" if is_over else ""

    def add(self, task: Task) -> None:
        key = (task.service_id, slot_of(task))
        memory_bytes = charged_memory_bytes(task.spec)
        self._charges[task.id] = (key, memory_bytes)
        self._set_slot(key, [*self._memory_by_slot.get(key, ()), memory_bytes])
        if not task_states.should_run(task):
            self.stopping.add(task.id)

    def remove(self, task_id: str) -> None:
        if charge := self._charges.pop(task_id, None):
            key, memory_bytes = charge
            left = list(self._memory_by_slot[key])
            left.remove(memory_bytes)
            self._set_slot(key, left)
            self.stopping.discard(task_id)

    def _set_slot(self, key: tuple[str, Slot], memory_bytes: list[int]) -> None:
        self._used += _slot_usage(memory_bytes) - _slot_usage(self._memory_by_slot.pop(key, []))
        if memory_bytes:
            self._memory_by_slot[key] = memory_bytes


def _slot_usage(memory_bytes: list[int]) -> Usage:
    """Returns how much of a team's quota one slot uses, given the memory that each of its tasks is charged.

    If the slot has several tasks, the smallest is not counted, so that updates can proceed when the quota is exhausted.
    """
    charged = sorted(memory_bytes)[1:] or memory_bytes
    return Usage(len(charged), sum(charged))


class QuotaLedger:
    """Tracks how much of its quota each team uses, and decides which pending tasks may be scheduled.

    The usage is updated lazily from the recorded changes, whenever tasks need a node.
    """

    def __init__(self) -> None:
        self._accounts: dict[str, _Account] = {}
        self._changed: dict[Kind, set[str]] = {Task: set(), Node: set()}

    def observe(self, kind: Kind, object_id: str) -> None:
        """Records that a task or node has changed, so that the next `admit` updates the quota usage."""
        if self._accounts and kind in self._changed:
            self._changed[kind].add(object_id)

    def admit(
        self, reader: StoreReader, pending: Sequence[Task], volumes: VolumeIndex
    ) -> tuple[Sequence[Task], list[Placement]]:
        """Checks pending tasks against the quotas of their teams.

        Returns the tasks that may be placed, and for each other task a placement without a node that says why it waits.
        """
        self._update(reader)
        if not self._accounts:
            return pending, []
        has_all_volumes = cache(partial(is_at_limit, reader))

        def admit(task: Task) -> None:
            if account := self._accounts.get(task.team):
                lacks_volumes = not all(map(volumes.copies, local_volumes(task))) and has_all_volumes(task.team)
                if reason := account.refusal_reason(task, lacks_volumes=lacks_volumes):
                    refusals = [Refusal(filter="quota", reason=reason)]
                    waiting.append(Placement(task, "", reason, awaits_stop=bool(account.stopping), refusals=refusals))
                    return
                self.observe(Task, task.id)  # Check this charge again next time, because the task may not get a node.
                account.add(task)
            admitted.append(task)

        admitted: list[Task] = []
        waiting: list[Placement] = []
        for task in pending:
            attempt(task, admit, task)
        return admitted, waiting

    def _update(self, reader: StoreReader) -> None:
        task_ids = self._changed[Task]
        task_ids.update(task.id for node_id in self._changed[Node] for task in reader.find(Task, node_id=node_id))
        limited = {name: team for name, team in all_teams(reader).items() if has_quota(team)}
        if limited != {name: account.team for name, account in self._accounts.items()}:
            self._accounts = {name: _Account(team) for name, team in limited.items()}
            task_ids = {task.id for task in reader.all(Task)}
        self._changed = {Task: set(), Node: set()}
        for task_id in task_ids:
            for account in self._accounts.values():
                account.remove(task_id)
            task = reader.get(Task, task_id)
            if task is None or task.team not in self._accounts:
                continue
            if is_on_node(task) and task_states.node_is_up(reader.get(Node, task.node_id)):
                self._accounts[task.team].add(task)
