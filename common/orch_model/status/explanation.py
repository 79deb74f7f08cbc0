"""Explains the state of one object: what led to it, and what it waits for."""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final, Literal

from orch_model.enums import enum_word
from orch_model.events import describe_event, failure_text
from orch_model.job_runs import active_run, describe_run, describe_schedule
from orch_model.nodes import node_availability, node_status
from orch_model.services import moves
from orch_model.services.canary import awaits_promotion
from orch_model.services.job_completions import SlotState, count_slots, is_active
from orch_model.services.modes import desired_tasks, is_job, is_scheduled, monitor_ms, progress_deadline_ms, slot_of
from orch_model.services.pods import partner_of, replacement_reason
from orch_model.services.releases import is_leaving
from orch_model.services.revisions import is_waiting
from orch_model.services.task_counts import count_tasks, is_on_node, is_stopping
from orch_model.status.findings import refusal_text
from orch_model.status.problem import ClusterProblem, with_causes
from orch_model.status.problems import NO_LEADER, find_problems
from orch_model.status.snapshot import Snapshot
from orch_proto import defaults
from orch_proto import types_pb2 as types
from orch_proto.control_pb2 import EVENT_LEVEL_CHANGE as CHANGE
from orch_proto.control_pb2 import EVENT_LEVEL_DETAIL as DETAIL
from orch_proto.control_pb2 import EVENT_LEVEL_FAILURE as FAILURE
from orch_proto.control_pb2 import EVENT_LEVEL_WARNING as WARNING
from orch_proto.control_pb2 import ClusterEvent, EventLevel
from orch_proto.objects_pb2 import Node, Service, Task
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
    """One link in a chain of causes."""

    #: When it happened, or 0 if it describes the present.
    time_unix_ms: int
    level: EventLevel.ValueType
    text: str
    #: The last output of a task that failed.
    output: str = ""
    #: When the wait ends, or 0. `text` can be continued with "until".
    until_unix_ms: int = 0


@dataclass(frozen=True, slots=True)
class Explanation:
    """Why an object is in its state. Its texts may come from tasks and nodes, so they must be escaped."""

    kind: Kind
    name: str
    #: The rest of a sentence that begins with the name: "has 2 of 3 replicas running".
    state: str
    #: The past, oldest first, and then the present.
    steps: Sequence[Step]
    #: The object's problems, and those that they follow from.
    problems: Sequence[ClusterProblem]


def related_ids(snapshot: Snapshot, kind: Kind, object_id: str) -> set[str]:
    """Returns the IDs of the objects whose events explain a service or a task: its stack, its service and its nodes."""
    if kind == "task" and (task := snapshot.tasks.get(object_id)):
        return {task.stack_id, task.service_id, task.node_id} - {""}
    service = snapshot.services.get(object_id)
    tasks = snapshot.tasks_by_service.get(object_id, ())
    return {service.stack_id if service else "", *(task.node_id for task in tasks)} - {""}


def explain(snapshot: Snapshot, kind: Kind, object_id: str) -> Explanation:
    """Explains an object. One that is gone is explained from `Snapshot.events` alone."""
    own = [event for event in snapshot.events if event.object_id == object_id]
    name, state = own[-1].object_name if own else object_id, "no longer exists"
    tasks: Sequence[Task] = ()
    present: Iterable[Step] = ()
    owner, since_ms, stack_id = "", 0, ""
    if kind == "node" and (node := snapshot.nodes.get(object_id)):
        name, state = snapshot.node_name(object_id), f"is {node_status(node)} (availability: {node_availability(node)})"
        present = _node_steps(snapshot, node)
    elif kind == "stack" and (stack := snapshot.stacks.get(object_id)):
        name, state, stack_id = stack.annotations.name, f"is at version {stack.current.number}", object_id
        services = {
            each.spec.annotations.name: each for each in snapshot.services.values() if each.stack_id == object_id
        }
        present = [Step(0, DETAIL, f"{key} {_service_state(snapshot, services[key])}") for key in sorted(services)]
    elif kind == "service" and (service := snapshot.services.get(object_id)):
        name, state = service.spec.annotations.name, _service_state(snapshot, service)
        tasks = snapshot.tasks_by_service[object_id]
        present = [*_service_steps(snapshot, service, tasks), *_waits(snapshot, tasks)]
        since_ms, stack_id = service.meta.created_at_unix_ms, service.stack_id
    elif kind == "task" and (task := snapshot.tasks.get(object_id)):
        name, owner, stack_id = snapshot.task_name(task), task.service_name, task.stack_id
        state = f"({task.id[:12]}) {_state(snapshot, task)}"
        slot = (task.service_id, slot_of(task))
        tasks = [each for each in snapshot.tasks.values() if (each.service_id, slot_of(each)) == slot]
        present = _waits(snapshot, tasks)
        since_ms = snapshot.services.get(task.service_id, task).meta.created_at_unix_ms
    related = related_ids(snapshot, kind, object_id) | {each.id for each in tasks}
    events = [
        event
        for event in snapshot.events
        if (event.object_id == object_id and (event.level or kind == "task"))
        or (event.level and kind in ("service", "stack") and event.attributes.get(kind) == name)
        or (event.level and event.object_id in related and event.timestamp_unix_ms >= since_ms)
    ]
    if kind in ("service", "task"):  # of what happened to the stack, only the deploys that changed the service matter
        changes = {event.index for event in events if event.kind == types.OBJECT_KIND_SERVICE}
        events = [
            event
            for event in events
            if event.kind != types.OBJECT_KIND_STACK or (event.action == "deployed" and event.index in changes)
        ]
    problems = with_causes(
        find_problems(snapshot),
        lambda each: (
            each.key == NO_LEADER
            or (each.kind, each.name) in ((kind, name), ("service", owner), ("container", owner))
            or (kind == "stack" and each.stack == name)
            or (kind == "node" and each.caused_by == f"node/{object_id}")
        ),
    )
    return Explanation(kind, name, state, [*_past(snapshot, events, tasks, stack_id), *_first(list(present))], problems)


def _past(snapshot: Snapshot, events: Sequence[ClusterEvent], tasks: Sequence[Task], stack_id: str) -> list[Step]:
    """Returns the events, and what the objects still know of a deploy or a failure whose event is gone."""
    steps = [
        Step(event.timestamp_unix_ms, event.level, f"{event.object_name} {describe_event(event)}", event.output)
        for event in events
    ]
    told = {event.object_id for event in events if event.action in ("deployed", "failed", "rejected")}
    if (stack := snapshot.stacks.get(stack_id)) and stack_id not in told:
        text = f"{stack.annotations.name} version {stack.current.number} deployed by {stack.current.author}"
        steps.append(Step(stack.current.deployed_at_unix_ms, CHANGE, text))
    for task in tasks:
        if task.status.state in (types.TASK_STATE_FAILED, types.TASK_STATE_REJECTED) and task.id not in told:
            event = ClusterEvent(kind=types.OBJECT_KIND_TASK, action=_state_name(task), reason=failure_text(task))
            event.attributes["node_name"] = snapshot.node_name(task.node_id)
            steps.append(
                Step(task.status.timestamp_unix_ms, FAILURE, f"{snapshot.task_name(task)} {describe_event(event)}")
            )
    outages = {step.text for step, event in zip(steps, events, strict=False) if event.kind == types.OBJECT_KIND_NODE}
    steps.sort(key=lambda step: step.time_unix_ms)
    return _without_repeats(steps, outages)[-_PAST_STEPS:]


def _without_repeats(steps: Sequence[Step], kept: Container[str]) -> list[Step]:
    """Counts repeated failures at the last one, so that a crash loop does not push out the deploy that caused it."""
    keys = [each.text if each.level >= WARNING and each.text not in kept else index for index, each in enumerate(steps)]
    counts, last = Counter(keys), {key: position for position, key in enumerate(keys)}
    return [
        replace(step, text=f"{step.text} ({counts[key]} times)") if counts[key] > 1 else step
        for position, (key, step) in enumerate(zip(keys, steps, strict=True))
        if last[key] == position
    ]


def _first(steps: list[Step]) -> list[Step]:
    others = len(steps) - _PRESENT_STEPS
    return steps if others <= 0 else [*steps[:_PRESENT_STEPS], Step(0, DETAIL, f"and {others} more")]


def _state_name(task: Task) -> str:
    return enum_word(types.TaskState, task.status.state)


def _state(snapshot: Snapshot, task: Task) -> str:
    is_unknown = is_on_node(task) and task.node_id in snapshot.down
    where = f" on {snapshot.node_name(task.node_id)}" if task.node_id else ""
    return ("is unreachable" if is_unknown else _ENDINGS.get(task.status.state, f"is {_state_name(task)}")) + where


def _service_state(snapshot: Snapshot, service: Service) -> str:
    running = count_tasks(service, snapshot.tasks_by_service[service.id], snapshot.down).running
    if is_leaving(service):
        return "is being removed" if service.pending_delete else "is retiring until its stack's release has succeeded"
    if service.is_skipped:
        return "counts as completed: a rollback has restored it without running it again"
    if service.idle_since_unix_ms:
        return "is idle: the next request to one of its routes starts it"
    if is_scheduled(service):
        run = active_run(service)
        return f"is a scheduled job: {f'{describe_run(run)}; ' if run else ''}{describe_schedule(service)}"
    if is_job(service):
        done = count_slots(service, snapshot.tasks_by_service[service.id])[SlotState.COMPLETED]
        return f"has completed {done} of {counted(desired_tasks(service) or 0, 'task')}"
    return f"has {running} of {counted(desired_tasks(service) or 0, 'replica')} running"


def _service_steps(snapshot: Snapshot, service: Service, tasks: Sequence[Task]) -> Iterator[Step]:
    if is_waiting(service):
        yield Step(0, WARNING, f"{service.spec.annotations.name} {service.wait.message}")
    if partner := partner_of(service.spec.task):
        yield Step(0, DETAIL, f"it runs one task beside each task of {partner}, whose network it shares")
    peers = (each.spec for each in snapshot.services.values() if each.stack_id == service.stack_id)
    if sharers := [each.annotations.name for each in peers if partner_of(each.task) == service.spec.annotations.name]:
        yield Step(0, DETAIL, f"its tasks are placed and replaced together with {', '.join(sorted(sharers))}, as pods")
    if service.spec.HasField("autoscale") and not service.idle_since_unix_ms:
        bounds, reason = service.spec.autoscale, snapshot.autoscaling.get(service.id, "its usage is not known yet")
        reason = reason if desired_tasks(service) else "autoscaling is suspended while it is scaled to 0"
        yield Step(0, DETAIL, f"it autoscales from {bounds.min_replicas} to {bounds.max_replicas} replicas: {reason}")
    status = service.update_status
    if status.state not in (types.UPDATE_STATE_UPDATING, types.UPDATE_STATE_ROLLBACK_STARTED):
        return
    if awaits_promotion(service):
        yield Step(0, CHANGE, status.message)
        return
    is_update = status.state == types.UPDATE_STATE_UPDATING
    noun, config = ("update", service.spec.update) if is_update else ("rollback", service.spec.rollback)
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
    """Yields what each task waits for, and the task that it replaces."""
    previous: dict[object, Task] = {}
    told: list[Sequence[object]] = []
    stranded: Counter[str] = Counter()
    for task in sorted(tasks, key=lambda task: (task.service_name, task.slot, task.meta.created_at_unix_ms)):
        name, status, slot = snapshot.task_name(task), task.status, (task.service_id, slot_of(task))
        before, previous[slot] = previous.get(slot), task
        restart = f" (restart {task.restart_count})" if task.restart_count else ""
        if restart and before and task.desired_state <= TASK_STATE_RUNNING:
            yield Step(0, DETAIL, f"{name} replaces task {before.id[:12]}, which ended: {failure_text(before)}")
        is_unreachable = is_on_node(task) and task.node_id in snapshot.down
        if is_unreachable and task.desired_state > TASK_STATE_RUNNING:
            stranded[task.node_id] += 1
        elif is_unreachable:
            text = f"{name} {_state(snapshot, task)}, and is not replaced"
            yield Step(0, WARNING, text, until_unix_ms=snapshot.replaced_at_unix_ms(task))
        elif is_stopping(task):
            yield Step(0, DETAIL, f"{name} is stopping on {snapshot.node_name(task.node_id)}: {status.message}")
        elif task.desired_state > TASK_STATE_RUNNING:
            continue
        elif task.not_before_unix_ms > snapshot.now_unix_ms:
            text = f"{name}{restart} waits for its restart delay"
            yield Step(0, WARNING, text, until_unix_ms=task.not_before_unix_ms)
        elif task.refusals in told:
            yield Step(0, WARNING, f"{name} has no node, for the same reasons")
        elif task.refusals:
            yield Step(0, WARNING, f"{name} has no node")
            for each in task.refusals:
                source = "" if each.volume or not each.node_ids else f"the {each.filter} filter refuses "
                yield Step(0, WARNING, source + refusal_text(snapshot, task, each))
            told.append(task.refusals)
        elif status.state != TASK_STATE_RUNNING:
            why = status.error or status.health.last_output.strip() or status.message
            yield Step(0, DETAIL, f"{name}{restart} {_state(snapshot, task)}: {why}")
        elif (why := task_note(task)) or task.restart_count:
            yield Step(0, DETAIL, f"{name}{restart} {_state(snapshot, task)}{why and f': {why}'}")
    yield from (_stranded(snapshot, node_id, count) for node_id, count in stranded.items())


def task_note(task: Task) -> str:
    """Says why a task moves or is replaced, and which devices it holds. Empty for an ordinary task."""
    devices = ", ".join(device.name for device in task.assigned_devices) if is_on_node(task) else ""
    why = moves.describe(task.move) if task.move.state else replacement_reason(task)
    return "; ".join(filter(None, (why, devices and f"has {devices}")))


def _stranded(snapshot: Snapshot, node_id: str, count: int) -> Step:
    text = f"{snapshot.node_name(node_id)} must still stop {counted(count, 'old task')}; orch waits for that"
    return Step(0, DETAIL, text, until_unix_ms=snapshot.down[node_id].status.since_unix_ms + defaults.ORPHANED_AFTER_MS)


def _node_steps(snapshot: Snapshot, node: Node) -> Iterator[Step]:
    tasks = [task for task in snapshot.tasks.values() if task.node_id == node.id and is_on_node(task)]
    if node.id not in snapshot.down:
        yield Step(0, DETAIL, f"it has {counted(len(tasks), 'task')}")
    slots = {(task.service_id, slot_of(task)) for task in tasks if task.desired_state > TASK_STATE_RUNNING}
    for task in snapshot.tasks.values():
        is_waiting = any(node.id in each.node_ids for each in task.refusals)
        if task.node_id != node.id and is_active(task) and (is_waiting or (task.service_id, slot_of(task)) in slots):
            reasons = (refusal_text(snapshot, task, each) for each in task.refusals if node.id in each.node_ids)
            text = ": ".join([f"{snapshot.task_name(task)} {_state(snapshot, task)}", *reasons])
            yield Step(0, WARNING if is_waiting else DETAIL, text)
    yield from _waits(snapshot, tasks)
