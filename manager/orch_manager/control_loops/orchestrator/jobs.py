"""Decides which tasks a job needs.

The rules are Swarm's (SwarmKit: manager/orchestrator/jobs):

- A replicated job needs one completed task per slot, with at most ``max_concurrent`` active at a time.
- A global job needs one completed task on every eligible node, including nodes that become eligible later.
- A task that fails or loses its node is retried as the restart policy allows.
- A job has no rolling update. An update starts a new run, and the tasks of the earlier run are stopped.

Unlike in Swarm, a deploy or a rollback first lets the running tasks finish (`releases.migrations`).

A job with a schedule has tasks only during the runs that `job_schedules.py` starts.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import filterfalse, islice

from orch_manager.control_loops.orchestrator import slots
from orch_manager.control_loops.orchestrator.decisions import Create, Decisions, ServiceContext, SetDesired
from orch_manager.control_loops.orchestrator.slot_table import Slots, eligible_nodes
from orch_manager.state import task_states
from orch_model.job_runs import describe_run, is_between_runs
from orch_model.services.job_completions import JobSlot, SlotState, current_run, is_active, retry_decision
from orch_model.services.modes import Slot, concurrent_tasks, is_global, is_scheduled, slot_of
from orch_model.services.revisions import has_fallback, is_waiting, without_new_revision
from orch_proto.objects_pb2 import Service, Task


def is_in_progress(service: Service, tasks: Iterable[Task]) -> bool:
    """Returns whether a job is in the middle of a run, which a new run would interrupt.

    That is the case if the job is waiting to start, or if one of its tasks has started or awaits its first attempt.
    """
    return is_waiting(service) or any(
        slot.state is SlotState.ACTIVE
        and (slot.task.status.state >= task_states.STARTING or not slot.task.restart_count)
        for slot in current_run(service, tasks).values()
    )


def counted_nodes(context: ServiceContext) -> set[str]:
    """Returns the IDs of the nodes that count towards a global job: eligible, or already with a task or result."""
    run = current_run(context.service, context.tasks)
    started = {slot.task.node_id for slot in run.values() if slot.state is not SlotState.RETRY}
    return started.union(eligible_nodes(context.service, context.nodes))


def due_slots(context: ServiceContext, run: Mapping[Slot, JobSlot]) -> Iterator[Slot]:
    """Returns the slots of a job that need a first attempt or a retry, in the order in which to start them."""
    service = context.service
    if is_between_runs(service):
        return iter(())
    desired: Sequence[Slot] = range(1, service.spec.mode.replicated_job.total_completions + 1)
    if is_global(service):
        desired = eligible_nodes(service, context.nodes)
    shown = filterfalse(context.resting.__contains__, desired)
    return (slot for slot in shown if slot not in run or run[slot].state is SlotState.RETRY)


def decide(context: ServiceContext) -> Decisions:
    """Returns the actions that stop, start, create or retry a job's tasks.

    If any task must be stopped, only the stops are returned, and the next reconciliation fills the slots.
    """
    service = context.service
    has_waiting_revision = has_fallback(service) and is_waiting(service)
    if is_scheduled(service) and has_waiting_revision:  # the schedule continues with the stable revision
        return _decide(replace(context, service=without_new_revision(service))).for_stable_revision()
    return _decide(context)


def let_finish(context: ServiceContext) -> Decisions:
    """Returns the actions for a job or one-shot service that waits for the running tasks of its earlier run.

    Those tasks stay unless they must leave their node. All other tasks are shut down, and none is created.
    """
    decisions = Decisions()
    for task in filter(task_states.should_run, context.tasks):
        if not task_states.has_live_process(task):
            decisions.stop(task, "its run has been superseded")
        elif reason := _eviction_reason(task, context, decisions):
            decisions.stop(task, reason)
    return decisions


def _decide(context: ServiceContext) -> Decisions:
    service = context.service
    decisions = Decisions()
    run = current_run(service, context.tasks)
    total = service.spec.mode.replicated_job.total_completions
    for task in context.tasks:
        if task.slot > total and task.desired_state < task_states.REMOVE:
            decisions.actions.append(SetDesired(task, task_states.REMOVE, "the job was scaled down"))
        elif task_states.should_run(task) and (reason := _stop_reason(task, run, context, decisions)):
            decisions.stop(task, reason)
    if decisions.actions or is_waiting(service):
        return decisions
    by_slot = Slots(context)
    slots.start_ready_tasks(by_slot, decisions, set())
    due = due_slots(context, run)
    if not is_global(service):
        room = concurrent_tasks(service.spec) - len(by_slot.live) - context.resting_active
        empty = (slot for slot in islice(due, max(0, room)) if slot not in by_slot.live)
        due = islice(empty, context.most_created)
    decisions.actions += [_next_attempt(slot, run.get(slot), by_slot) for slot in due if slot not in by_slot.live]
    return decisions


def _stop_reason(task: Task, run: Mapping[Slot, JobSlot], context: ServiceContext, decisions: Decisions) -> str:
    """Returns why a job's live task must be shut down, or "" if it stays. May add a timer to `decisions`."""
    if reason := _outdated_reason(task, context.service):
        return reason
    if not is_active(task):
        if task_states.is_delayed(task, context.now_ms):
            # The task was rejected during its restart delay. The delay still applies, or retries would run in a busy
            # loop.
            decisions.wake_at(task.not_before_unix_ms)
            return ""
        return "ended"
    if run[slot_of(task)].task.id != task.id:
        return "another task has taken its slot"
    return _eviction_reason(task, context, decisions)


def _eviction_reason(task: Task, context: ServiceContext, decisions: Decisions) -> str:
    """Returns why a task must leave its node now, or "". The end of a grace period becomes a timer in `decisions`."""
    reason, recheck_ms = context.eviction_of(task)
    if recheck_ms:
        decisions.wake_at(recheck_ms)
    return reason


def _outdated_reason(task: Task, service: Service) -> str:
    """Returns why a task does not belong to the job's current run, or "" if it does."""
    if task.spec_version != service.spec_version:
        return "a new run of the job has started"
    if is_between_runs(service):
        for run in service.job_status.runs:
            if run.number == task.spec_version:
                return describe_run(run)
        return "the job has a schedule now"
    # A pending task with an old spec is replaced, because it may be waiting for a node that only the old spec needs.
    is_pending = is_scheduled(service) and task.status.state < task_states.ASSIGNED
    return "the job has changed" if is_pending and task.spec != task_states.task_spec(service) else ""


def _next_attempt(slot: Slot, previous: JobSlot | None, by_slot: Slots) -> Create:
    """Returns the action that creates a slot's first task, or the retry of its `previous` attempt."""
    # `start_ready_tasks` starts a READY task once the delay has passed and the slot's old tasks have stopped.
    is_free = all(map(task_states.is_stopped, by_slot.all.get(slot, ())))
    desired = task_states.RUNNING if is_free else task_states.READY
    if previous is None:
        return Create(slot, "created", desired)
    if not task_states.has_failed(previous.task):
        return Create(slot, "replaces an interrupted task", desired)
    decision = retry_decision(previous.task, previous.attempts)
    if not decision.delay_ms:
        return Create(slot, f"retries: {decision.reason}", desired, restart_count=decision.count)
    reason = f"retries in {decision.delay_ms / 1000:g} s: {decision.reason}"
    return Create(slot, reason, task_states.READY, by_slot.context.now_ms + decision.delay_ms, decision.count)
