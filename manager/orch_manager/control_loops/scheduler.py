"""Assigns PENDING tasks to nodes, or records why no node is suitable."""

import hashlib
import time
from collections import Counter
from collections.abc import Callable, Iterable
from itertools import islice

from orch_manager.scheduling.filters import depends_only_on_nodes
from orch_manager.scheduling.nodes import NodeSet
from orch_manager.scheduling.placement import Placement, PlacementResult, place
from orch_manager.scheduling.pods import place_pods, split_pods
from orch_manager.scheduling.quotas import QuotaLedger
from orch_manager.state import task_states
from orch_manager.state.containers import has_claims
from orch_manager.state.reconcile_errors import attempt, replay
from orch_manager.state.volumes.anonymous import reboot_deadline_ms, with_replica_volumes
from orch_manager.state.volumes.copies import expected_volumes, has_mounts
from orch_manager.store.schema import Kind, StoreObject, copy_of
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import STAGED_OBJECTS, Transaction
from orch_model.services.constraints import constraints_of, first_violated
from orch_model.services.pods import sidecar_target
from orch_model.services.standalone_runs import awaits_start
from orch_proto import defaults
from orch_proto.objects_pb2 import Cluster, Node, Service, Task, Volume, VolumeCopy


def _ignore(_seconds: float, _filtered: Counter[str]) -> None:
    """The default `on_round` callback, which discards the metrics of a scheduling round."""


def _equivalence_hash(placement: Placement) -> bytes:
    """Returns a hash of an unplaced task's revision and placement rules, and of the reasons why it has no node.

    Tasks with the same hash would get the same result from the scheduler, so only one of them needs to be retried.
    """
    task = placement.task
    facts = Task(service_id=task.service_id, spec_version=task.spec_version, node_id=task.node_id)
    facts.spec.placement.CopyFrom(task.spec.placement)
    facts.status.message = placement.reason
    facts.status.unschedulable = not placement.awaits_stop
    facts.refusals.extend(placement.refusals)
    return hashlib.sha256(facts.SerializeToString(deterministic=True)).digest()


def _is_about_to_need_devices(reader: StoreReader, task: Task) -> bool:
    """Returns whether a standalone container with devices was started, but its task has not been told yet.

    The scheduler skips such a task. It is queued again when the orchestrator changes its desired state.
    """
    return bool(task.spec.container.device_requests) and awaits_start(task) and has_claims(reader, task)


def _with_current_volumes(transaction: Transaction, task: Task) -> Task:
    """Updates the anonymous volumes of a pending task, because its replica may have lost some since its creation."""
    current = with_replica_volumes(transaction, task, transaction.now_unix_ms)
    if current is not task:
        transaction.stage(current)
    return current


class Scheduler:
    """The control loop that assigns tasks to nodes.

    Args:
        on_round: called with each round's duration in seconds and the number of nodes that each filter rejected.
    """

    def __init__(self, on_round: Callable[[float, Counter[str]], None] = _ignore) -> None:
        self._on_round = on_round
        self._nodes = NodeSet()
        self._quotas = QuotaLedger()
        #: The tasks to place, by ID. The value is the `_equivalence_hash` of the last failed placement, or None.
        self._pending: dict[str, bytes | None] = {}
        #: The tasks that have found no node and wait for a change, by ID, with the same values as in `_pending`.
        self._unplaced: dict[str, bytes | None] = {}
        #: The unplaced tasks that may get a node when another task ends.
        self._crowded_out: dict[str, None] = {}
        self._now_ms = 0
        #: When tasks stop waiting for each node that may be rebooting, by the node's ID.
        self._reboot_deadlines_ms: dict[str, int] = {}

    def reset(self, reader: StoreReader) -> None:
        """Rebuilds the resource usage of every node."""
        self._nodes = NodeSet()
        self._quotas = QuotaLedger()
        self._pending, self._unplaced, self._crowded_out = {}, {}, {}
        replay(self.observe, [*reader.all(Node), *reader.all(VolumeCopy), *reader.all(Service), *reader.all(Task)])

    def observe(self, kind: Kind, object_id: str, old: StoreObject | None, new: StoreObject | None) -> None:
        """Updates resource usage, and retries unplaced tasks when capacity may have become available."""
        self._quotas.observe(kind, object_id)
        if kind is Task:
            self._observe_task(object_id, old, new if isinstance(new, Task) else None)
        elif isinstance(new, Cluster | Volume):
            self._retry()  # a quota may have been raised, or a volume may now have several copies
        elif isinstance(new, Node):
            self._nodes.put_node(new)
            if deadline_ms := reboot_deadline_ms(new):
                self._reboot_deadlines_ms[object_id] = deadline_ms
            self._retry()
        elif isinstance(old, Node):
            self._nodes.drop_node(object_id)
            self._retry()  # Tasks may have been waiting for the volumes on the removed node.
        elif kind is Service:
            self._nodes.volumes.put_service(object_id, new if isinstance(new, Service) else None)
            if new is None:
                self._nodes.forget_failures(object_id)
            if any(sidecar_target(item.spec.task) for item in (old, new) if isinstance(item, Service)):
                self._retry()  # The other tasks of the sidecar's pod may have been waiting for it.
        elif isinstance(new, VolumeCopy):
            self._nodes.volumes.put_copy(new)
            self._retry()
        elif isinstance(old, VolumeCopy):
            self._nodes.volumes.drop_copy(old)
            self._retry()

    def _observe_task(self, task_id: str, old: StoreObject | None, task: Task | None) -> None:
        if task is None:
            self._nodes.drop_task(task_id)
        else:
            self._nodes.put_task(task, self._now_ms or task.status.timestamp_unix_ms)
        if task is not None and task.status.state == task_states.PENDING and task_states.should_run(task):
            if task_id not in self._unplaced:
                self._pending[task_id] = None
            elif isinstance(old, Task) and old.spec != task.spec:
                self._unplaced[task_id] = None
            return
        self._pending.pop(task_id, None)
        self._unplaced.pop(task_id, None)
        self._crowded_out.pop(task_id, None)
        had_node = isinstance(old, Task) and old.node_id
        has_ended = task is None or task_states.is_terminal(task) or not task_states.should_run(task)
        # A replacement may have been tried before its old task was marked as being replaced. It can now ask for the old
        # task's resources.
        awaits_replacement = (
            task
            and isinstance(old, Task)
            and task.graceful_replacement_since_unix_ms > old.graceful_replacement_since_unix_ms
        )
        if had_node and (has_ended or awaits_replacement):
            self._retry(self._crowded_out)

    def _retry(self, task_ids: Iterable[str] | None = None) -> None:
        for task_id in list(self._unplaced if task_ids is None else task_ids):
            self._pending[task_id] = self._unplaced.pop(task_id)
            self._crowded_out.pop(task_id, None)

    def _may_create_bind_sources(self, task: Task) -> bool:
        """Returns whether a task may create the missing source directories of its bind mounts.

        That requires a mount with `create_on_only_node`, and that no other node meets the task's constraints. Nodes
        that are down or drained count too, because they may have the directories.
        """
        if not any(mount.bind.create_on_only_node for mount in task.spec.container.mounts):
            return False
        constraints = constraints_of(task.spec)
        return all(
            info.node.id == task.node_id or first_violated(constraints, info.node)
            for info in self._nodes.infos.values()
        )

    def has_work(self) -> bool:
        """Returns whether any task is queued for placement."""
        return bool(self._pending)

    def step(self, transaction: Transaction) -> int | None:
        """Places queued tasks, and returns when to retry those that may be waiting for a node to reboot."""
        self._now_ms = transaction.now_unix_ms
        for node_id, deadline_ms in list(self._reboot_deadlines_ms.items()):
            if deadline_ms <= self._now_ms:
                del self._reboot_deadlines_ms[node_id]
                self._retry()
        self._place_queued(transaction)
        return min(self._reboot_deadlines_ms.values(), default=None)

    def _place_queued(self, transaction: Transaction) -> None:
        """Places as many queued tasks as fit into the transaction."""
        chosen: list[Task] = []
        before: dict[str, bytes | None] = {}
        added = added_bytes = 0
        for task_id in list(islice(self._pending, STAGED_OBJECTS)):
            # A task that this step has already written takes no further room in the transaction.
            is_touched = (Task, task_id) in transaction.staged
            if added_bytes > defaults.BATCH_BYTES and not is_touched:
                break
            if not is_touched and not transaction.has_room(added + 1):
                continue
            before[task_id] = self._pending.pop(task_id)
            task = transaction.get(Task, task_id)
            if task is not None and not _is_about_to_need_devices(transaction, task):
                chosen.append(_with_current_volumes(transaction, task))
                if not is_touched:
                    added += 1
                    added_bytes += task.ByteSize()
        if not chosen:
            return
        self._nodes.volumes.read_policies_from(transaction)
        started = time.perf_counter()
        alone, in_pods = split_pods(transaction, chosen)
        admitted, over_quota = self._quotas.admit(transaction, [*in_pods, *alone], self._nodes.volumes)
        members = {task.id for task in in_pods}
        for task_id in members:
            self._pending.pop(task_id, None)
        pods = place_pods(transaction, [task for task in admitted if task.id in members], self._nodes, self._now_ms)
        outcome = place([task for task in admitted if task.id not in members], self._nodes, transaction.now_unix_ms)
        for placement in [*pods, *outcome.placements, *over_quota]:
            attempt(placement.task, self._apply, transaction, placement)
        self._skip_identical(outcome, before)
        self._on_round(time.perf_counter() - started, outcome.filtered)

    def _skip_identical(self, outcome: PlacementResult, before: dict[str, bytes | None]) -> None:
        """Takes queued tasks out of the queue if an identical task has just been retried with the same result.

        They would find no node either. `before` has the `_equivalence_hash` of each task from before this round.
        """
        # For each `_equivalence_hash` that has failed again, whether the end of another task may help.
        hopeless: dict[bytes | None, bool] = {}
        for placement in outcome.placements:
            task = placement.task
            if task.id not in self._unplaced:
                continue
            # A task's volumes, or the old task that it replaces, can set it apart from the other tasks of its service.
            if not has_mounts(task) and task.service_id not in outcome.being_replaced:
                likeness = self._unplaced[task.id] = _equivalence_hash(placement)
                if likeness == before[task.id]:
                    hopeless[likeness] = task.id in self._crowded_out
        if not hopeless:
            return
        identical = [task_id for task_id, likeness in self._pending.items() if likeness in hopeless]
        for task_id in identical:
            self._unplaced[task_id] = self._pending.pop(task_id)
            if hopeless[self._unplaced[task_id]]:
                self._crowded_out[task_id] = None

    def _apply(self, transaction: Transaction, placement: Placement) -> None:
        if placement.node_id:
            edited = copy_of(placement.task)
            edited.node_id = placement.node_id
            edited.is_on_only_node = self._may_create_bind_sources(edited)
            edited.ClearField("expected_volumes")
            if volumes := expected_volumes(transaction, edited):
                edited.expected_volumes.update(volumes)
            edited.assigned_resources.extend(placement.resources)
            edited.assigned_devices.extend(placement.devices)
            task_states.set_status(edited, task_states.ASSIGNED, placement.reason, now_ms=transaction.now_unix_ms)
            transaction.stage(edited)
            return
        self._unplaced[placement.task.id] = None
        if has_mounts(placement.task) or not depends_only_on_nodes(placement.refusals):
            self._crowded_out[placement.task.id] = None
        status = placement.task.status
        unschedulable = not placement.awaits_stop
        # Only a new reason resets the flag, or every stop in a full cluster would rewrite all pending tasks.
        is_new = status.message != placement.reason or list(placement.task.refusals) != list(placement.refusals)
        if is_new or (unschedulable and not status.unschedulable):
            edited = copy_of(placement.task)
            task_states.set_status(edited, task_states.PENDING, placement.reason, now_ms=transaction.now_unix_ms)
            edited.status.unschedulable = unschedulable
            edited.refusals.extend(placement.refusals)
            edited.status.blocked_by_old_task = placement.blocked_by_old_task
            transaction.stage(edited)
