"""Converts cluster objects into *rows*, the small JSON objects that the web UI displays.

It also works out which rows have changed between two snapshots, so that only those are sent.
"""

import math
from collections import Counter
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from dataclasses import asdict
from itertools import pairwise
from typing import Any, Final

from orch_docker.documents import Json
from orch_model.enums import enum_word
from orch_model.events import added_reason, describe_event, failure_text
from orch_model.ingress.listing import service_routes
from orch_model.job_runs import describe_cron, describe_schedule
from orch_model.labels import NAMESPACE_LABEL
from orch_model.nodes import node_availability, node_problems, node_role, node_status
from orch_model.rollback_targets import offered_rollback
from orch_model.services.canary import awaits_promotion, promotion_refusal
from orch_model.services.job_completions import SlotState, count_slots
from orch_model.services.modes import (
    desired_tasks,
    is_dormant,
    is_job,
    is_scheduled,
    is_standalone,
    is_stopped,
    start_command,
)
from orch_model.services.pods import sidecar_target
from orch_model.services.releases import fails_requests
from orch_model.services.revisions import belongs_to, can_roll_back
from orch_model.services.rollouts import update_state
from orch_model.services.standalone_runs import awaits_start, is_started
from orch_model.services.task_counts import count_tasks
from orch_model.status.explanation import task_note
from orch_model.status.problem import ClusterProblem
from orch_model.status.snapshot import Snapshot
from orch_proto import types_pb2 as types
from orch_proto.control_pb2 import ClusterEvent, ClusterInfoResponse, EventLevel
from orch_proto.objects_pb2 import Node, RolloutPhase, Service, Stack, StackRelease, Task

_FAILED: Final = (types.TASK_STATE_FAILED, types.TASK_STATE_REJECTED)
_IMAGES_SHOWN: Final = 4
_NODES_PER_ROUND: Final = 200
_MOST_SLOWDOWN: Final = 5  # `SharedReads` forgets a result after a minute


def slowdown(snapshot: Snapshot) -> int:
    """Returns the factor, from 1 to 5, by which the web UI polls all nodes less often in a large cluster."""
    return min(max(math.ceil(len(snapshot.nodes) / _NODES_PER_ROUND), 1), _MOST_SLOWDOWN)


class RowTables:
    """The JSON rows for one feed's nodes, stacks, services and tasks, which are updated incrementally.

    Only the objects that have changed are converted again.
    """

    def __init__(self) -> None:
        self._previous = Snapshot(0)
        self._tables: dict[str, dict[str, Json]] = {"nodes": {}, "stacks": {}, "services": {}, "tasks": {}}
        self._values: Json = {}
        self._events: list[Json] = []

    def everything(self) -> Json:
        """Returns a message with the full state, which replaces everything that a browser tab has."""
        return {"reset": True, **self._values, **self._tables, "events": self._events}

    def mark_stale(self, reason: str) -> None:
        """Marks the state that `everything` returns as out of date, until the next successful `update`."""
        self._values = self._values | {"stale": reason}

    def update(self, new: Snapshot, failure: str, problems: Sequence[ClusterProblem] = ()) -> Json:
        """Updates the rows from a new snapshot, and returns a message with only what has changed.

        In the message, a removed row is None.

        Args:
            new: the cluster's current state.
            failure: why that state may be out of date, or an empty string.
            problems: the problems that the manager has found.
        """
        old = self._previous
        all_services, groups, down = new.services_and_containers, new.groups, new.down
        nodes = _changed(old.nodes, new.nodes)
        stacks = _changed(old.stacks, new.stacks)
        services, tasks = _affected_services_and_tasks(old, new)
        stack_names = {stack.annotations.name for stack in new.stacks.values()}
        known = {id(event) for event in old.events}
        events = [event_row(event) for event in new.events if id(event) not in known]
        values = {
            "now": new.now_unix_ms,
            "stale": failure,
            "cluster": _cluster_row(new.info) | {"slowdown": slowdown(new)},
            "problems": [_problem_row(problem, stack_names) for problem in problems],
        }
        tables = {
            "nodes": self._convert("nodes", nodes, new.nodes, _node_row),
            "stacks": self._convert("stacks", stacks, new.stacks, _stack_row),
            "services": self._convert(
                "services",
                services,
                all_services,
                lambda item: _service_row(item, [*groups.get(item.id, {}).values()], down),
            ),
            "tasks": self._convert(
                "tasks", tasks, new.tasks, lambda item: _task_row(item, all_services.get(item.service_id), down)
            ),
            "events": events,
        }
        message = {key: value for key, value in values.items() if value != self._values.get(key)}
        self._previous = new
        self._values = values
        self._events = [*self._events, *events]
        del self._events[: len(self._events) - len(new.events)]  # drop the events that the feed has dropped
        return message | {name: rows for name, rows in tables.items() if rows}

    def _convert(
        self, table: str, ids: Iterable[str], objects: Mapping[str, Any], convert: Callable[[Any], Json]
    ) -> dict[str, Json | None]:
        rows = self._tables[table]
        changes: dict[str, Json | None] = {}
        for object_id in ids:
            if object_id not in objects:
                if rows.pop(object_id, None) is not None:
                    changes[object_id] = None
                continue
            row = convert(objects[object_id])
            if row != rows.get(object_id):
                rows[object_id] = changes[object_id] = row
        return changes


def _problem_row(problem: ClusterProblem, stack_names: set[str]) -> Json:
    row = asdict(problem) | {"stacks": sorted(problem.affected(stack_names))}
    del row["impact"]
    return row


def _changed(old: Mapping[str, object], new: Mapping[str, object]) -> set[str]:
    return {key for key, item in new.items() if old.get(key) is not item} | (old.keys() - new.keys())


def _affected_services_and_tasks(old: Snapshot, new: Snapshot) -> tuple[set[str], set[str]]:
    """Returns the IDs of the services and of the tasks whose rows may have changed."""
    services = _changed(old.services, new.services)
    tasks: set[str] = set()
    for service_id in _changed(old.groups, new.groups):
        tasks |= _changed(old.groups.get(service_id, {}), new.groups.get(service_id, {}))
    # A task's row also says whether its node is down, and whether its service has a newer revision.
    if flipped := old.down.keys() ^ new.down.keys():
        tasks.update(task.id for task in new.tasks.values() if task.node_id in flipped)
    for service_id in services:
        tasks.update(new.groups.get(service_id, ()))
    # A service's row counts its tasks, so it may change with them. A standalone container's row changes only that way.
    for snapshot in (old, new):
        services.update(snapshot.tasks[key].service_id for key in tasks if key in snapshot.tasks)
    return services, tasks


def _compact(**fields: object) -> Json:
    """Returns a dict of the fields that are not empty. The web UI treats missing fields as empty."""
    return {key: value for key, value in fields.items() if value}


def image_tag(image: str) -> str:
    """Returns a short label for an image: its tag, or else the start of its digest, or else "latest"."""
    name, _, digest = image.partition("@")
    tag = name.rpartition("/")[2].partition(":")[2]  # A colon before the last slash introduces a registry's port.
    short_digest = digest.partition(":")[2][:7]
    return tag or short_digest or "latest"


def _cluster_row(info: ClusterInfoResponse) -> Json:
    return {
        "name": info.cluster.spec.annotations.name,
        "managers": sum(not member.learner for member in info.members),
        "tolerates": info.tolerates,
        "leader": info.leader_node_id,
    }


def _node_row(node: Node) -> Json:
    description = node.description
    return {
        "name": description.hostname or node.id,
        "role": node_role(node),
        "state": node_status(node),
        "availability": node_availability(node),
        "since": node.status.since_unix_ms,
        "reason": node_problems(node) or node.status.message,
        "address": node.status.address,
        "cpus": description.resources.nano_cpus / 1e9,
        "memory": description.resources.memory_bytes,
        "version": description.engine.version,
        "kernel": description.engine.kernel,
        "labels": dict(node.spec.annotations.labels),
    }


def _images(releases: Sequence[StackRelease]) -> dict[int, Json]:
    """Returns the few images to show for each of a stack's releases, keyed by release number.

    `releases` is newest first. The images that a release introduced come first, and then those that the fewest releases
    share.
    """
    used = [{spec.task.container.image for spec in release.spec.services} for release in releases]
    uses = Counter(image for images in used for image in images)
    digests = Counter(image.partition("@")[0] for image in uses)

    def name(image: str) -> str:
        tagged, _, digest = image.partition("@")
        has_moved = digest and digests[tagged] > 1  # the tag has pointed to several digests, as "latest" does
        return f"{tagged}@{digest.partition(':')[2][:7]}" if has_moved else tagged

    found = {}
    for release, (images, earlier) in zip(releases, pairwise([*used, used[-1]]), strict=True):
        ranked = sorted((image in earlier, uses[image], name(image)) for image in images)
        shown = [{"name": text, "isNew": not is_old} for is_old, _, text in ranked[:_IMAGES_SHOWN]]
        found[release.number] = {"images": shown, "moreImages": len(ranked) - len(shown)}
    return found


def _stack_row(stack: Stack) -> Json:
    images = _images([stack.current, *stack.history])
    releases = [
        {
            "number": release.number,
            "author": release.author,
            "at": release.deployed_at_unix_ms,
            "message": release.message,
            "restored": release.restored_release,
            **images[release.number],
            "status": enum_word(RolloutPhase, release.phase).replace("_", " "),
        }
        for release in (stack.current, *stack.history)
    ]
    return {
        "name": stack.annotations.name,
        "team": stack.team,
        "releases": releases,
        "rollbackTarget": offered_rollback(stack),
        "removing": stack.pending_delete,
    }


def _service_row(service: Service, tasks: Sequence[Task], down: Container[str]) -> Json:
    spec, update = service.spec, service.rollout.update
    container = spec.task.container
    resources = spec.task.resources
    bounds = spec.autoscale
    state = enum_word(types.UpdateState, update_state(service)).replace("_", " ") if update.kind else ""
    counts = count_tasks(service, tasks, down)
    is_stopped_container = is_standalone(service) and not is_started(tasks)
    ports: Sequence[types.PortConfig | types.PortStatus]
    if is_standalone(service):
        mode = "container"
        desired = 0 if is_stopped_container else 1
        ports = next((task.status.ports for task in tasks if task.desired_state <= types.TASK_STATE_RUNNING), ())
    else:
        mode = spec.mode.WhichOneof("mode") or "replicated"
        desired = desired_tasks(service) or 0
        ports = service.endpoint.ports or spec.endpoint.ports
    completed = None
    if is_job(service):
        completed = count_slots(service, tasks)[SlotState.COMPLETED]
    elif 0 < desired <= counts.completed:  # A one-shot service that has finished is shown like a job.
        completed = counts.completed
    return {
        "name": spec.annotations.name,
        "stack": spec.annotations.labels.get(NAMESPACE_LABEL, "") if service.stack_id else "",
        "mode": mode,
        "image": container.image.partition("@")[0],
        "tag": image_tag(container.image),
        "desired": desired,
        "isStopped": is_stopped_container,
        "startCommand": start_command(service) if is_stopped(service) else "",
        "dormantReplicas": spec.mode.replicated.replicas if is_dormant(service) else 0,
        "running": counts.running - counts.stopping,
        "upToDate": counts.up_to_date,
        "completed": completed,
        "update": "canary" if awaits_promotion(service) else state,
        "canaryFailure": promotion_refusal(service),
        "updateMessage": update.message,
        "waitsFor": service.rollout.wait.message,
        "schedule": describe_schedule(service) if is_scheduled(service) else "",
        "cron": describe_cron(service),
        "autoscale": f"{bounds.min_replicas} to {bounds.max_replicas} replicas" if bounds.max_replicas else "",
        "mainService": sidecar_target(spec.task),
        "canRollBack": can_roll_back(service),
        "removing": service.pending_delete,
        "pendingRemoval": service.is_pending_removal,
        "cpuLimit": resources.limits.nano_cpus / 1e9,
        "memoryLimit": resources.limits.memory_bytes,
        "cpuReserved": resources.reservations.nano_cpus / 1e9,
        "memoryReserved": resources.reservations.memory_bytes,
        "volumes": [mount.source for mount in container.mounts if mount.type == types.MOUNT_TYPE_VOLUME],
        "constraints": [] if is_standalone(service) else list(spec.task.placement.constraints),
        "routes": [
            {
                "name": each.name,
                "host": each.route.host,
                "isFailing": each.failure is not None,
                "target": each.summary,
                "redirects": bool(each.route.redirect),
                "issuer": each.issuer,
                "expires": each.certificate.not_after_unix_ms,
                "isReady": each.has_certificate,
            }
            for each in service_routes([service])
        ],
        "ports": [
            {
                "published": port.published_port,
                "target": port.target_port,
                "protocol": enum_word(types.PortProtocol, port.protocol) if port.protocol else "tcp",
                "onEveryNode": port.mode != types.PUBLISH_MODE_HOST,
            }
            for port in ports
        ],
    }


def _task_state(task: Task, down: Container[str]) -> str:  # noqa: PLR0911 - one return per state
    """Returns the simplified state that the web UI shows for a task, such as "running" or "unreachable"."""
    state = task.status.state
    if state > types.TASK_STATE_RUNNING:
        return "failed" if state in _FAILED else "finished"
    if awaits_start(task):
        return "created"
    if task.node_id in down:
        return "unreachable"
    if task.desired_state > types.TASK_STATE_RUNNING:
        return "stopping"
    if state == types.TASK_STATE_RUNNING:
        return "running"
    if state <= types.TASK_STATE_PENDING:
        return "pending"
    return "restarting" if task.restart_count or task.runs.restarts else "starting"


def _fails_requests(task: Task, service: Service) -> bool:
    if task.spec_version == service.spec_version and fails_requests(service):
        return True
    # If only one ingress node has the errors, the tasks are not to blame.
    return any(task.spec_version in route.spec_versions and not route.node_id for route in service.failing_routes)


def _task_row(task: Task, service: Service | None, down: Container[str]) -> Json:
    status = task.status
    container = task.status.container
    has_ended = status.state > types.TASK_STATE_RUNNING
    return _compact(
        service=task.service_id,
        slot=task.slot,
        node=task.node_id,
        state=_task_state(task, down),
        old=service is not None and not is_standalone(task) and not belongs_to(task, service),
        failsRequests=service is not None and _fails_requests(task, service),
        tag=image_tag(task.spec.container.image),
        created=task.meta.created_at_unix_ms,
        started=container.started_at_unix_ms,
        ended=(container.finished_at_unix_ms or status.timestamp_unix_ms) if has_ended else 0,
        reason=failure_text(task) if status.state in _FAILED else status.error or status.notice or task_note(task),
        restarts=task.restart_count,
        nextStart=0 if has_ended else task.not_before_unix_ms,
    )


def event_row(event: ClusterEvent) -> Json:
    """Converts a cluster event into the JSON row that the web UI displays."""
    return _compact(
        at=event.timestamp_unix_ms,
        position=event.position,
        level=enum_word(EventLevel, event.level),
        kind=enum_word(types.ObjectKind, event.kind),
        name=event.object_name,
        action=event.action,
        text=describe_event(event),
        # The web UI groups repeated task events by their reason.
        reason=added_reason(event) if event.kind == types.OBJECT_KIND_TASK else "",
        author=event.author,
        output=event.output,
        **{key: event.attributes.get(key) for key in ("stack", "service", "node")},
    )
