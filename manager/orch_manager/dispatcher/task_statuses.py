"""Validates and stores task statuses. A node may report only its own tasks, and states only move forward.

An agent that cannot reach a leader may replace its ended tasks itself. The leader later adopts such a replacement,
unless another task is running in the slot. It builds the new task from its own copy of the replaced task.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from orch_manager.state import job_starts, task_states
from orch_manager.state.stored_values import hide_values_in_status
from orch_manager.state.volumes import anonymous
from orch_manager.state.volumes.copies import has_started, has_unavailable_volume, local_volumes
from orch_manager.state.volumes.copy_changes import record_starts
from orch_manager.store.schema import copy_of
from orch_manager.store.store import Store
from orch_manager.store.transaction import Transaction
from orch_model import generic_resources
from orch_model.devices import hardware_of
from orch_model.ids import is_successor
from orch_model.services import restart
from orch_model.services.constraints import constraints_of, first_violated
from orch_model.services.modes import is_standalone, slot_of
from orch_model.services.pods import sidecar_target
from orch_model.services.standalone_runs import carry_over
from orch_model.services.task_counts import is_on_node
from orch_proto import defaults
from orch_proto.dispatcher_pb2 import Replacement, StatusBatch, TaskStatusUpdate
from orch_proto.objects_pb2 import Node, Service, Task
from orch_proto.specs_pb2 import NODE_AVAILABILITY_DRAIN
from orch_proto.types_pb2 import FailureReason, TaskState, TaskStatus
from orch_rpc.batching import by_size

_NODE_STATES: Final = frozenset(state for state in TaskState.values() if state >= task_states.ASSIGNED)
_REASONS: Final = frozenset(FailureReason.values())
#: The most statuses in one transaction. The limit is needed because the transaction runs on the event loop.
_STATUSES_PER_WRITE: Final = 50


def to_leader_time(batch: StatusBatch, now_ms: int) -> None:
    """Converts the timestamps in a newly received status batch from the node's clock to the leader's, in place.

    A clock skew within `CLOCK_TOLERANCE_MS` is left uncorrected.
    """
    offset_ms = now_ms - batch.sent_at_unix_ms
    if not batch.sent_at_unix_ms or abs(offset_ms) <= defaults.CLOCK_TOLERANCE_MS:
        return
    for update in batch.updates:
        _convert_times(update.status, lambda at_ms: at_ms + offset_ms)
    for replacement in batch.replacements:
        if replacement.not_before_unix_ms:
            replacement.not_before_unix_ms += offset_ms


def _convert_times(status: TaskStatus, convert: Callable[[int], int]) -> None:
    if at_ms := status.timestamp_unix_ms:
        status.timestamp_unix_ms = convert(at_ms)
    container = status.container
    if at_ms := container.started_at_unix_ms:
        container.started_at_unix_ms = convert(at_ms)
    if at_ms := container.finished_at_unix_ms:
        container.finished_at_unix_ms = convert(at_ms)


def _shorten_status(task: Task) -> None:
    """Truncates the texts and lists in a task's reported status, so that a node cannot fill the store with statuses."""
    status = task.status
    if status.ports:
        del status.ports[len(task.endpoint.ports) :]
    if status.subvolumes:
        status.subvolumes[:] = sorted(set(status.subvolumes).intersection(local_volumes(task)))
    if status.ByteSize() <= defaults.HEALTH_OUTPUT_BYTES:
        return
    texts = ((status, "message"), (status, "error"), (status, "notice"), (status, "userns_problem"))
    for part, name in (*texts, (status.health, "last_output"), (status.limits, "error")):
        data = getattr(part, name).encode()
        if len(data) > defaults.HEALTH_OUTPUT_BYTES:
            setattr(part, name, data[: defaults.HEALTH_OUTPUT_BYTES].decode(errors="ignore"))


def drop_reason(task: Task | None, update: TaskStatusUpdate, node_id: str) -> str:
    """Returns why a node's status update for a task must be dropped, or an empty string if it is accepted.

    The reason is used as a metric label.
    """
    if task is None:
        return "unknown task"
    if task.node_id != node_id:
        return "another node's task"
    status = update.status
    before, after = task.status.state, status.state
    if after not in _NODE_STATES:
        return "invalid state"
    if after < before:
        return "stale status"
    if after != before and task_states.is_terminal(task):
        return "task already finished"
    return "too large" if status.ByteSize() > defaults.BATCH_BYTES else ""


def apply(transaction: Transaction, node_id: str, updates: Iterable[TaskStatusUpdate]) -> Counter[str]:
    """Stores a node's valid task status updates in order, and returns the number of dropped updates by reason."""
    dropped: Counter[str] = Counter()
    started = []
    for update in updates:
        old = transaction.get(Task, update.task_id)
        reason = drop_reason(old, update, node_id)
        if reason or old is None:
            dropped[reason] += 1
        elif old.status != update.status:
            task = _with_status(transaction, old, update.status)
            if task.is_provisional or task.anonymous_volumes != old.anonymous_volumes:
                job_starts.confirm_if_due(task)
                transaction.update(task)
            else:
                transaction.update_status(old, task)
            if has_started(task) and not has_started(old):
                started.append(task)
            if task.status.anonymous_paths and not old.status.anonymous_paths:
                anonymous.record_new(transaction, task)
    record_starts(transaction, started)
    return dropped


def _with_status(transaction: Transaction, old: Task, reported: TaskStatus) -> Task:
    """Returns a copy of a task with the status that its node has reported, after sanitising that status.

    Stored variables are hidden, texts are truncated, timestamps are clamped, and the output of an ended task is moved
    to the transaction for its event.
    """
    task = copy_of(old)
    status, before = task.status, old.status
    status.CopyFrom(reported)
    hide_values_in_status(transaction, task)
    _shorten_status(task)
    if not before.anonymous_paths:  # Only the first report counts, so that a node cannot fill the store with volumes.
        anonymous.note_reported(task)
    if status.output:
        # The output belongs to the event of the task's end, and is not stored in the task.
        if before.state <= task_states.RUNNING < status.state:
            output = status.output.encode()[-defaults.EVENT_OUTPUT_BYTES :]
            transaction.changes.task_outputs[task.id] = output.decode(errors="ignore")
        status.ClearField("output")
    if status.reason not in _REASONS:
        status.ClearField("reason")
    # The node's clock may have stepped since these events, so clamp future times and keep any known start time. The
    # lower bound prevents later clock corrections from overflowing.
    _convert_times(status, lambda at_ms: max(1, min(at_ms, transaction.now_unix_ms)))
    if before.container.started_at_unix_ms and status.container.started_at_unix_ms:
        status.container.started_at_unix_ms = before.container.started_at_unix_ms
    if status.state == task_states.RUNNING and not task.running_since_unix_ms:
        task.running_since_unix_ms = status.timestamp_unix_ms
    return task


def adoption_problem(transaction: Transaction, node_id: str, replacement: Replacement, *, has_just_ended: bool) -> str:
    """Returns why the leader cannot adopt a replacement task that an agent created while offline, or "" if it can.

    `has_just_ended` means that the replaced task ended in this transaction. No other task can have taken its addresses
    then, so they are not checked.
    """
    old = transaction.get(Task, replacement.replaces)
    if old is None or old.node_id != node_id:
        return "the replaced task is not on this node"
    if not is_successor(replacement.task_id, old.id) or transaction.get(Task, replacement.task_id) is not None:
        return "its ID is invalid or in use"
    service = transaction.get(Service, old.service_id)
    if service is None or service.pending_delete:
        return "its service is gone"
    if not task_states.is_terminal(old):
        return "the replaced task has not finished"
    if old.target_task_id and not _may_be_target(transaction, old, replacement.target_task_id):
        return "the task whose network it shares is not in its pod"
    slot_problem = ""
    if not task_states.should_run(old):  # the leader, too, has decided to replace or stop the task
        slot_problem = _slot_problem(transaction, old)
        if not slot_problem and not has_just_ended:
            slot_problem = _address_problem(transaction, old)
    volume_problem = (
        "its volume is being moved or has been replaced" if has_unavailable_volume(transaction, old) else ""
    )
    return slot_problem or volume_problem or _resource_problem(transaction, old)


def _may_be_target(transaction: Transaction, old: Task, task_id: str) -> bool:
    """Returns whether the replacement of the sidecar task `old` may join the network namespace of task `task_id`.

    That task must belong to the sidecar's target service, on the same node and in the same slot. An unknown ID is
    accepted if it may belong to a replacement of the old target, which may come later in the same report.
    """
    if (target := transaction.get(Task, task_id)) is None:
        return is_successor(task_id, old.target_task_id)
    return (target.node_id, target.service_name, target.slot) == (old.node_id, sidecar_target(old.spec), old.slot)


def _resource_problem(transaction: Transaction, old: Task) -> str:
    """Returns why a replacement cannot inherit the generic resources and devices of an ended task; empty if it can."""
    node = transaction.get(Node, old.node_id)
    if node is None or not (old.assigned_resources or old.assigned_devices):
        return ""
    withdrawn = (
        set() if task_states.should_run(old) else {competitor.id for competitor in _competing_tasks(transaction, old)}
    )
    others = [task for task in transaction.find(Task, node_id=node.id) if is_on_node(task) and task.id not in withdrawn]
    if hardware_of(old.assigned_devices) & hardware_of(each for task in others for each in task.assigned_devices):
        return "its devices were given to another task"
    taken = [resource for task in others for resource in task.assigned_resources]
    is_free = generic_resources.are_free(old.assigned_resources, node.description.resources.generic, taken)
    return "" if is_free else "its generic resources were given to another task"


def _slot_problem(transaction: Transaction, old: Task) -> str:
    """Returns why an agent's replacement cannot take the slot of `old`, or an empty string if it can.

    This applies when the leader has also given up on `old`, and may have put its own replacement in the slot.
    """
    node = transaction.get(Node, old.node_id)
    if node is None or (node.spec.availability == NODE_AVAILABILITY_DRAIN and not is_standalone(old)):
        return "its node is drained"
    competitors = _competing_tasks(transaction, old)
    if any(first_violated(constraints_of(competitor.spec), node) for competitor in competitors):
        return "its node no longer meets the constraints"
    if not competitors:
        return "its slot was removed"
    if any(
        competitor.status.state >= task_states.RUNNING or competitor.spec_version != old.spec_version
        for competitor in competitors
    ):
        return "its slot was given to another task"
    return ""


def _address_problem(transaction: Transaction, old: Task) -> str:
    own = _addresses_of(old)
    for _, address in own:
        for other in transaction.find(Task, address=address):
            if not task_states.is_terminal(other) and own & _addresses_of(other):
                return "its address was given to another task"
    return ""


def _addresses_of(task: Task) -> set[tuple[str, str]]:
    return {(attachment.network_id, address) for attachment in task.networks for address in attachment.addresses}


def _competing_tasks(transaction: Transaction, old: Task) -> list[Task]:
    """Returns the other tasks in the slot of `old` that are meant to run."""
    return [
        task
        for task in transaction.find(Task, slot=(old.service_id, slot_of(old)))
        if task_states.should_run(task) and task.id != old.id
    ]


@dataclass(slots=True)
class ReportResult:
    """The outcome of storing a node's status report.

    `dropped` counts the dropped statuses by reason. `refused` has the IDs of the agent's replacement tasks that were
    not adopted, and that the agent must stop.
    """

    dropped: Counter[str] = field(default_factory=Counter)
    refused: list[str] = field(default_factory=list)


class _ReportItem(NamedTuple):
    """The smallest unit of a status report: a status update, or a replacement with the replaced task's last status.

    An item is never split across transactions.
    """

    replacement: Replacement | None
    update: TaskStatusUpdate | None
    size_bytes: int


def split(
    store: Store, replacements: Sequence[Replacement], updates: Sequence[TaskStatusUpdate]
) -> Iterator[tuple[list[Replacement], list[TaskStatusUpdate]]]:
    """Splits a node's status report into (replacements, updates) parts that each fit into one transaction.

    Parts are limited by the number and size of the tasks that `apply_report` rewrites. A replacement stays with the
    status of the task that it replaces, and comes before its own status.
    """
    latest = {update.task_id: update for update in updates}
    new_sizes: dict[str, int] = {}
    items: list[_ReportItem] = []

    def task_bytes(task_id: str) -> int:
        return store.size_of(Task, task_id) or new_sizes.get(task_id, 0)

    for replacement in replacements:
        new_sizes[replacement.task_id] = size_bytes = task_bytes(replacement.replaces)
        # The old task is written twice and the new one once.
        items.append(_ReportItem(replacement, latest.pop(replacement.replaces, None), 3 * size_bytes))
    items += [_ReportItem(None, update, task_bytes(update.task_id) + update.ByteSize()) for update in latest.values()]
    for part in by_size(items, lambda item: max(item.size_bytes, defaults.BATCH_BYTES // _STATUSES_PER_WRITE)):
        yield (
            [item.replacement for item in part if item.replacement is not None],
            [item.update for item in part if item.update is not None],
        )


def apply_report(
    transaction: Transaction,
    *,
    node_id: str,
    replacements: Sequence[Replacement],
    updates: Sequence[TaskStatusUpdate],
) -> ReportResult:
    """Stores a node's task statuses, and adopts the replacement tasks that its agent created while offline.

    Replacements are adopted in order, since each may replace the previous replacement. A task's final status is written
    before its replacement, which inherits the task's addresses.
    """
    taken = ReportResult()
    latest = {update.task_id: update for update in updates}
    for replacement in replacements:
        known = transaction.get(Task, replacement.task_id)
        if known is not None and known.node_id == node_id:
            continue  # resent because the acknowledgement was lost
        end = latest.pop(replacement.replaces, None)
        replaced = transaction.get(Task, replacement.replaces)
        was_live = replaced is not None and not task_states.is_terminal(replaced)
        if end is not None:
            taken.dropped += apply(transaction, node_id, [end])
        reason = adoption_problem(transaction, node_id, replacement, has_just_ended=was_live)
        if reason:
            taken.refused.append(replacement.task_id)
            taken.dropped[f"replacement: {reason}"] += 1
            latest.pop(replacement.task_id, None)
            continue
        old = transaction.edit(Task, replacement.replaces)
        if task_states.should_run(old):
            old.desired_state = task_states.SHUTDOWN
            transaction.update(old)
        else:
            _withdraw(transaction, _competing_tasks(transaction, old))
        transaction.create(_adopted(old, replacement, transaction.now_unix_ms))
    taken.dropped += apply(transaction, node_id, latest.values())
    return taken


def _withdraw(transaction: Transaction, competitors: Iterable[Task]) -> None:
    """Shuts down the leader's own replacement tasks, which are not running yet, in favour of an agent's replacement."""
    for competitor in competitors:
        edited = transaction.edit(Task, competitor.id)
        edited.desired_state = task_states.SHUTDOWN
        edited.status.message = "the original node has already filled its slot"
        transaction.update(edited)


def _adopted(old: Task, replacement: Replacement, now_ms: int) -> Task:
    task = Task()
    task.CopyFrom(old)
    for name in (
        "meta",
        "status",
        "running_since_unix_ms",
        "graceful_replacement_since_unix_ms",
        "awaits_proxy",
        "move",
    ):
        task.ClearField(name)
    task.id = replacement.task_id
    task.replaces = old.id
    task.target_task_id = replacement.target_task_id if old.target_task_id else ""
    task.desired_state = task_states.RUNNING if replacement.desired_state == task_states.RUNNING else task_states.READY
    latest_ms = now_ms + restart.backoff_ms(old.spec.restart, replacement.restart_count)
    task.not_before_unix_ms = max(0, min(replacement.not_before_unix_ms, latest_ms))
    task.restart_count = replacement.restart_count
    carry_over(old, task, is_restart=True)
    task_states.set_status(
        task, task_states.ASSIGNED, "created by its node while no leader was reachable", now_ms=now_ms
    )
    return task
