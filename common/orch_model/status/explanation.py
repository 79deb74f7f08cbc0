"""Implements `orch explain`: explains what led to the state of one object, and what the object waits for.

An explanation has three parts. The past comes from the events of the object and of related objects. The present comes
from its tasks. The problems are those from `orch status` that concern the object.
"""

from collections import Counter
from collections.abc import Container, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final, Literal, NamedTuple

from orch_model.enums import enum_word
from orch_model.events import describe_event, failure_text
from orch_model.job_runs import active_run, describe_run, describe_schedule
from orch_model.nodes import node_availability, node_status
from orch_model.services import rebalance_moves
from orch_model.services.canary import awaits_promotion
from orch_model.services.job_completions import SlotState, count_slots, is_active
from orch_model.services.modes import (
    Slot,
    desired_tasks,
    is_dormant,
    is_job,
    is_scheduled,
    is_stopped,
    monitor_ms,
    progress_deadline_ms,
    slot_of,
    start_command,
)
from orch_model.services.pods import replacement_reason, sidecar_target
from orch_model.services.releases import is_leaving
from orch_model.services.revisions import is_waiting
from orch_model.services.rollouts import has_running_update, was_rolled_back
from orch_model.services.task_counts import count_tasks, is_on_node, is_stopping
from orch_model.status.problem import ClusterProblem, with_causes
from orch_model.status.problems import NO_LEADER
from orch_model.status.service_wording import refusal_text
from orch_model.status.snapshot import Snapshot
from orch_proto import defaults
from orch_proto import types_pb2 as types
from orch_proto.control_pb2 import EVENT_LEVEL_CHANGE as CHANGE
from orch_proto.control_pb2 import EVENT_LEVEL_DETAIL as DETAIL
from orch_proto.control_pb2 import EVENT_LEVEL_FAILURE as FAILURE
from orch_proto.control_pb2 import EVENT_LEVEL_WARNING as WARNING
from orch_proto.control_pb2 import ClusterEvent, EventLevel, TaskCounts
from orch_proto.objects_pb2 import Node, Refusal, Service, Stack, Task
from orch_proto.types_pb2 import TASK_STATE_RUNNING
from orch_support.text import counted

Kind = Literal["service", "task", "node", "stack"]
_PAST_STEPS: Final = 15
_PRESENT_STEPS: Final = 25
_ENDINGS: Final = {
    types.TASK_STATE_COMPLETE: "has completed",
    types.TASK_STATE_SHUTDOWN: "has stopped",
    types.TASK_STATE_FAILED: "has failed",
    types.TASK_STATE_REJECTED: "was rejected",
}


@dataclass(frozen=True, slots=True)
class Step:
    """One line of an explanation: a past event, or a fact about the present such as what a task waits for."""

    #: When it happened, or 0 if it describes the present.
    time_unix_ms: int
    level: EventLevel.ValueType
    text: str
    #: The last output of a task that failed.
    output: str = ""
    #: When the wait that this step describes ends, or 0. `text` can be continued with "until".
    until_unix_ms: int = 0


@dataclass(frozen=True, slots=True)
class Explanation:
    """The result of `orch explain`: an object's state, the steps that led to it, and its problems.

    Its texts may come from tasks and nodes, so they must be escaped for display.
    """

    kind: Kind
    name: str
    #: The rest of a sentence that begins with the name: "has 2 of 3 replicas running".
    state: str
    #: The past, oldest first, and then the present.
    steps: Sequence[Step]
    #: The object's problems, and the problems that caused them.
    problems: Sequence[ClusterProblem]


def related_ids(snapshot: Snapshot, kind: Kind, object_id: str) -> set[str]:
    """Returns the IDs of the objects whose events help to explain a service or a task.

    These are its stack, the nodes of its tasks and, for a task, its service.
    """
    if kind == "task" and object_id in snapshot.tasks:
        task = snapshot.tasks[object_id]
        return {task.stack_id, task.service_id, task.node_id} - {""}
    service = snapshot.services.get(object_id)
    tasks = snapshot.tasks_by_service.get(object_id, ())
    return {service.stack_id if service else "", *(task.node_id for task in tasks)} - {""}


class _Subject(NamedTuple):
    """The object that is being explained."""

    kind: Kind
    id: str
    name: str
    state: str
    present: Sequence[Step] = ()
    #: The tasks of a service, or those of a task's slot.
    tasks: Sequence[Task] = ()
    stack_id: str = ""
    #: The service of a task.
    service_name: str = ""
    #: When the subject's service was created. Earlier events of related objects are irrelevant.
    since_unix_ms: int = 0


def explain(snapshot: Snapshot, kind: Kind, object_id: str, problems: Sequence[ClusterProblem] = ()) -> Explanation:
    """Builds the explanation of a service, task, node or stack: its state, its history and its problems.

    An object that no longer exists is explained from `Snapshot.events` alone. `problems` are the whole cluster's.
    """
    subject = _find_subject(snapshot, kind, object_id)
    past = _past(snapshot, _events_about(snapshot, subject), subject.tasks, subject.stack_id)
    problems = with_causes(problems, lambda problem: _concerns(snapshot, problem, subject))
    return Explanation(kind, subject.name, subject.state, [*past, *_shortened(subject.present)], problems)


def _find_subject(snapshot: Snapshot, kind: Kind, object_id: str) -> _Subject:
    if kind == "node" and object_id in snapshot.nodes:
        return _node_subject(snapshot, snapshot.nodes[object_id])
    if kind == "stack" and object_id in snapshot.stacks:
        return _stack_subject(snapshot, snapshot.stacks[object_id])
    if kind == "service" and object_id in snapshot.services:
        return _service_subject(snapshot, snapshot.services[object_id])
    if kind == "task" and object_id in snapshot.tasks:
        return _task_subject(snapshot, snapshot.tasks[object_id])
    names = [event.object_name for event in snapshot.events if event.object_id == object_id]
    return _Subject(kind, object_id, names[-1] if names else object_id, "no longer exists")


def _node_subject(snapshot: Snapshot, node: Node) -> _Subject:
    state = f"is {node_status(node)} (availability: {node_availability(node)})"
    return _Subject("node", node.id, snapshot.node_name(node.id), state, list(_node_steps(snapshot, node)))


def _stack_subject(snapshot: Snapshot, stack: Stack) -> _Subject:
    services = {each.spec.annotations.name: each for each in snapshot.services.values() if each.stack_id == stack.id}
    present = [Step(0, DETAIL, f"{name} {_service_state(snapshot, services[name])}") for name in sorted(services)]
    state = f"is at release {stack.current.number}"
    return _Subject("stack", stack.id, stack.annotations.name, state, present, stack_id=stack.id)


def _service_subject(snapshot: Snapshot, service: Service) -> _Subject:
    tasks = snapshot.tasks_by_service[service.id]
    return _Subject(
        "service",
        service.id,
        service.spec.annotations.name,
        _service_state(snapshot, service),
        present=[
            *_service_steps(snapshot, service),
            *_rollout_steps(snapshot, service, tasks),
            *_waits(snapshot, tasks),
        ],
        tasks=tasks,
        stack_id=service.stack_id,
        since_unix_ms=service.meta.created_at_unix_ms,
    )


def _task_subject(snapshot: Snapshot, task: Task) -> _Subject:
    slot = _slot_key(task)
    tasks = [each for each in snapshot.tasks.values() if _slot_key(each) == slot]
    return _Subject(
        "task",
        task.id,
        snapshot.task_name(task),
        f"({task.id[:12]}) {_state(snapshot, task)}",
        present=list(_waits(snapshot, tasks)),
        tasks=tasks,
        stack_id=task.stack_id,
        service_name=task.service_name,
        # The service of a standalone container is usually not in the snapshot.
        since_unix_ms=snapshot.services.get(task.service_id, task).meta.created_at_unix_ms,
    )


def _slot_key(task: Task) -> tuple[str, Slot]:
    return task.service_id, slot_of(task)


def _concerns(snapshot: Snapshot, problem: ClusterProblem, subject: _Subject) -> bool:
    if problem.key == NO_LEADER:
        return True  # without a leader, everything else may be out of date
    if problem.is_about(subject.kind, subject.name):
        return True
    if subject.kind == "stack":
        return bool(problem.affected({subject.name}))
    if subject.kind == "node":
        node = snapshot.nodes.get(subject.id)
        is_shared = node is not None and any(each.key == problem.key for each in node.network_problems)
        return is_shared or problem.caused_by == f"node/{subject.id}"
    return problem.kind in ("service", "container") and problem.name == subject.service_name


def _events_about(snapshot: Snapshot, subject: _Subject) -> list[ClusterEvent]:
    related = related_ids(snapshot, subject.kind, subject.id) | {task.id for task in subject.tasks}

    def is_relevant(event: ClusterEvent) -> bool:
        is_own = event.object_id == subject.id
        if event.level == DETAIL:
            return is_own and subject.kind == "task"
        names_subject = subject.kind in ("service", "stack") and event.attributes.get(subject.kind) == subject.name
        is_related = event.object_id in related and event.timestamp_unix_ms >= subject.since_unix_ms
        return is_own or names_subject or is_related

    events = list(filter(is_relevant, snapshot.events))
    if subject.kind not in ("service", "task"):
        return events
    # Of the stack's events, only the deploys that changed the service matter. Such a deploy has the same index as the
    # service's event.
    changes = {event.index for event in events if event.kind == types.OBJECT_KIND_SERVICE}
    return [
        event
        for event in events
        if event.kind != types.OBJECT_KIND_STACK or (event.action == "deployed" and event.index in changes)
    ]


def _past(snapshot: Snapshot, events: Sequence[ClusterEvent], tasks: Sequence[Task], stack_id: str) -> list[Step]:
    """Returns the history part of an explanation: the most recent events as steps, oldest first.

    If the event of the stack's last deploy or of a task's failure has expired, the step is reconstructed from the stack
    or task.
    """
    steps = [
        Step(event.timestamp_unix_ms, event.level, f"{event.object_name} {describe_event(event)}", event.output)
        for event in events
    ]
    told = {event.object_id for event in events if event.action in ("deployed", "failed", "rejected")}
    stack = snapshot.stacks.get(stack_id)
    if stack and stack_id not in told:
        text = f"{stack.annotations.name} release {stack.current.number} deployed by {stack.current.author}"
        steps.append(Step(stack.current.deployed_at_unix_ms, CHANGE, text))
    for task in tasks:
        if task.status.state in (types.TASK_STATE_FAILED, types.TASK_STATE_REJECTED) and task.id not in told:
            event = ClusterEvent(kind=types.OBJECT_KIND_TASK, action=_state_name(task), reason=failure_text(task))
            event.attributes["node_name"] = snapshot.node_name(task.node_id)
            steps.append(
                Step(task.status.timestamp_unix_ms, FAILURE, f"{snapshot.task_name(task)} {describe_event(event)}")
            )
    # Repeated node events are not merged. Otherwise a node could appear to become ready before it went down.
    outages = {step.text for step, event in zip(steps, events, strict=False) if event.kind == types.OBJECT_KIND_NODE}
    steps.sort(key=lambda step: step.time_unix_ms)
    return _without_repeats(steps, outages)[-_PAST_STEPS:]


def _without_repeats(steps: Sequence[Step], kept: Container[str]) -> list[Step]:
    """Merges identical warning and failure steps into their last occurrence, with a count such as "(3 times)".

    This keeps a crash loop from pushing the deploy that caused it out of the history. Steps whose text is in `kept` are
    not merged.
    """
    totals = Counter(step.text for step in steps if step.level >= WARNING)
    seen: Counter[str] = Counter()
    result = []
    for step in steps:
        is_repeated_failure = step.level >= WARNING and totals[step.text] > 1
        if not is_repeated_failure or step.text in kept:
            result.append(step)
            continue
        seen[step.text] += 1
        if seen[step.text] == totals[step.text]:
            result.append(replace(step, text=f"{step.text} ({totals[step.text]} times)"))
    return result


def _shortened(steps: Sequence[Step]) -> Sequence[Step]:
    others = len(steps) - _PRESENT_STEPS
    return steps if others <= 0 else [*steps[:_PRESENT_STEPS], Step(0, DETAIL, f"and {others} more")]


def _state_name(task: Task) -> str:
    return enum_word(types.TaskState, task.status.state)


def _is_unreachable(snapshot: Snapshot, task: Task) -> bool:
    return is_on_node(task) and task.node_id in snapshot.down


def _state(snapshot: Snapshot, task: Task) -> str:
    where = f" on {snapshot.node_name(task.node_id)}" if task.node_id else ""
    if _is_unreachable(snapshot, task):
        return f"is unreachable{where}"
    return _ENDINGS.get(task.status.state, f"is {_state_name(task)}") + where


def _service_state(snapshot: Snapshot, service: Service) -> str:
    if is_leaving(service):
        return (
            "is being removed"
            if service.pending_delete
            else "is pending removal until its stack's release has succeeded"
        )
    if service.rollout.is_skipped:
        return "counts as completed: a rollback has restored it without running it again"
    if is_dormant(service):
        return _dormant_state(service)
    if is_scheduled(service):
        run = active_run(service)
        current = f"{describe_run(run)}; " if run else ""
        return f"is a scheduled job: {current}{describe_schedule(service)}"
    if is_job(service):
        done = count_slots(service, snapshot.tasks_by_service[service.id])[SlotState.COMPLETED]
        return f"has completed {done} of {counted(desired_tasks(service) or 0, 'task')}"
    return _replica_state(service, count_tasks(service, snapshot.tasks_by_service[service.id], snapshot.down))


def _replica_state(service: Service, counts: TaskCounts) -> str:
    desired = desired_tasks(service) or 0
    if 0 < desired <= counts.completed:
        return "has finished with exit code 0"
    completed = f", and {counts.completed} completed" if counts.completed else ""
    return f"has {counts.running} of {counted(desired, 'replica')} running{completed}"


def _dormant_state(service: Service) -> str:
    if is_stopped(service):
        return f"is stopped: `{start_command(service)}` starts it"
    return "is idle: the next request to one of its routes starts it"


def _service_steps(snapshot: Snapshot, service: Service) -> Iterator[Step]:
    if is_waiting(service):
        yield Step(0, WARNING, f"{service.spec.annotations.name} {service.rollout.wait.message}")
    if target := sidecar_target(service.spec.task):
        yield Step(0, DETAIL, f"it runs one task beside each task of {target}, whose network it shares")
    peers = (each.spec for each in snapshot.services.values() if each.stack_id == service.stack_id)
    if sidecars := [
        each.annotations.name for each in peers if sidecar_target(each.task) == service.spec.annotations.name
    ]:
        yield Step(0, DETAIL, f"its tasks are placed and replaced together with {', '.join(sorted(sidecars))}, as pods")
    if service.spec.HasField("autoscale") and not is_dormant(service):
        bounds = service.spec.autoscale
        if desired_tasks(service):
            reason = snapshot.autoscaling.get(service.id, "its usage is not known yet")
        else:
            reason = "autoscaling is suspended while it is scaled to 0"
        yield Step(0, DETAIL, f"it autoscales from {bounds.min_replicas} to {bounds.max_replicas} replicas: {reason}")


def _rollout_steps(snapshot: Snapshot, service: Service, tasks: Sequence[Task]) -> Iterator[Step]:
    """Yields explanation steps for a service's running update or rollback: its progress and pending deadlines."""
    status = service.rollout.update
    if not has_running_update(service):
        return
    if is_stopped(service):
        yield Step(0, CHANGE, "its release continues when it is started")
        return
    if awaits_promotion(service):
        yield Step(0, CHANGE, status.message)
        return
    is_update = not was_rolled_back(service)
    noun = "update" if is_update else "rollback"
    config = service.spec.update if is_update else service.spec.rollback
    done = count_tasks(service, tasks, snapshot.down).up_to_date
    yield Step(0, CHANGE, f"the {noun} has reached {done} of {counted(desired_tasks(service) or 0, 'replica')}")
    new = [task for task in tasks if task.meta.created_at_unix_ms >= status.started_at_unix_ms]
    deadlines: dict[str, int] = {}
    if up_ms := max((task.running_since_unix_ms for task in new), default=0):
        deadlines[f"the {noun} waits for its delay"] = up_ms + config.delay_ms
        deadlines["the newest task is monitored for failure"] = up_ms + monitor_ms(config)
    if starting := [task for task in new if is_active(task) and not task.running_since_unix_ms]:
        created_ms = min(task.meta.created_at_unix_ms for task in starting)
        deadlines["the new tasks have time to start"] = created_ms + progress_deadline_ms(config)
    for text, until_ms in deadlines.items():
        if until_ms > snapshot.now_unix_ms:
            yield Step(0, DETAIL, text, until_unix_ms=until_ms)


def _waits(snapshot: Snapshot, tasks: Sequence[Task]) -> Iterator[Step]:
    """Yields explanation steps that say what each task is waiting for, and which earlier task it replaces."""
    previous: dict[tuple[str, Slot], Task] = {}
    told_refusals: list[Sequence[Refusal]] = []
    stranded: Counter[str] = Counter()
    for task in sorted(tasks, key=lambda task: (task.service_name, task.slot, task.meta.created_at_unix_ms)):
        name = snapshot.task_name(task)
        before = previous.get(_slot_key(task))
        previous[_slot_key(task)] = task
        should_run = task.desired_state <= TASK_STATE_RUNNING
        is_restart = should_run and task.restart_count > 0
        if is_restart and before:
            yield Step(0, DETAIL, f"{name} replaces task {before.id[:12]}, which ended: {failure_text(before)}")
        if _is_unreachable(snapshot, task):
            if should_run:
                text = f"{name} {_state(snapshot, task)}, and is not replaced"
                yield Step(0, WARNING, text, until_unix_ms=snapshot.replaced_at_unix_ms(task))
            else:
                stranded[task.node_id] += 1  # These tasks all wait for the same down node, so they share one step.
        elif is_stopping(task):
            yield Step(0, DETAIL, f"{name} is stopping on {snapshot.node_name(task.node_id)}: {task.status.message}")
        elif should_run:
            yield from _live_task_steps(snapshot, task, told_refusals)
    for node_id, count in stranded.items():
        yield _stranded(snapshot, node_id, count)


def _live_task_steps(snapshot: Snapshot, task: Task, told_refusals: list[Sequence[Refusal]]) -> Iterator[Step]:
    """Yields explanation steps for a task that should run: its restart delay, why it has no node, or its state.

    A task that is simply running yields nothing. Scheduler refusals are spelled out only once: `told_refusals` has
    those already shown, and this function appends to it.
    """
    name = snapshot.task_name(task)
    restart = f" (restart {task.restart_count})" if task.restart_count else ""
    if task.not_before_unix_ms > snapshot.now_unix_ms:
        yield Step(0, WARNING, f"{name}{restart} waits for its restart delay", until_unix_ms=task.not_before_unix_ms)
    elif task.refusals in told_refusals:
        yield Step(0, WARNING, f"{name} has no node, for the same reasons")
    elif task.refusals:
        yield Step(0, WARNING, f"{name} has no node")
        for each in task.refusals:
            source = "" if each.volume or not each.node_ids else f"the {each.filter} filter refuses "
            yield Step(0, WARNING, source + refusal_text(snapshot, task, each))
        told_refusals.append(task.refusals)
    elif task.status.state != TASK_STATE_RUNNING:
        why = task.status.error or task.status.health.last_output.strip() or task.status.message
        yield Step(0, DETAIL, f"{name}{restart} {_state(snapshot, task)}: {why}")
    elif note := task_note(task):
        yield Step(0, DETAIL, f"{name}{restart} {_state(snapshot, task)}: {note}")
    elif task.restart_count:
        yield Step(0, DETAIL, f"{name}{restart} {_state(snapshot, task)}")


def task_note(task: Task) -> str:
    """Returns a note on why a task is being moved or replaced, and which devices it has. It is usually empty."""
    devices = ", ".join(device.name for device in task.assigned_devices) if is_on_node(task) else ""
    why = rebalance_moves.describe(task.move) if task.move.state else replacement_reason(task)
    return "; ".join(filter(None, (why, f"has {devices}" if devices else "")))


def _stranded(snapshot: Snapshot, node_id: str, count: int) -> Step:
    text = f"{snapshot.node_name(node_id)} must still stop {counted(count, 'old task')}; orch waits for that"
    return Step(0, DETAIL, text, until_unix_ms=snapshot.down[node_id].status.since_unix_ms + defaults.ORPHANED_AFTER_MS)


def _node_steps(snapshot: Snapshot, node: Node) -> Iterator[Step]:
    tasks = [task for task in snapshot.tasks.values() if task.node_id == node.id and is_on_node(task)]
    if node.id not in snapshot.down:
        yield Step(0, DETAIL, f"it has {counted(len(tasks), 'task')}")
    leaving_slots = {_slot_key(task) for task in tasks if task.desired_state > TASK_STATE_RUNNING}
    # Tasks elsewhere matter if this node was refused for them, or if they replace one of its tasks.
    for task in snapshot.tasks.values():
        if task.node_id == node.id or not is_active(task):
            continue
        reasons = [refusal_text(snapshot, task, each) for each in task.refusals if node.id in each.node_ids]
        if reasons or _slot_key(task) in leaving_slots:
            text = ": ".join([f"{snapshot.task_name(task)} {_state(snapshot, task)}", *reasons])
            yield Step(0, WARNING if reasons else DETAIL, text)
    yield from _waits(snapshot, tasks)
