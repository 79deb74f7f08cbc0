"""Describes the likely root cause of a route's failing requests.

The cause is either something found by examining one of the service's tasks, or a missing dependency.
"""

import re
from collections.abc import Collection, Iterator, Sequence
from shlex import quote
from typing import Final, NamedTuple

from orch_model.services.modes import desired_tasks, is_stopped
from orch_model.services.pods import sidecar_target
from orch_model.status.snapshot import Snapshot
from orch_proto import types_pb2 as types
from orch_proto.objects_pb2 import FailingRoute, Service

#: The symptoms of an application that receives its requests, but lacks something that it needs to answer them.
IN_APPLICATION: Final = (FailingRoute.CAUSE_ERROR_STATUS, FailingRoute.CAUSE_NO_ANSWER)
_CONNECTION: Final = FailingRoute.CAUSE_CONNECTION


class Reason(NamedTuple):
    """The cause, advice and suggested command for a `ClusterProblem`."""

    cause: str
    advice: str
    command: str


class Meaning(NamedTuple):
    """What a finding in a task means: the route symptoms that it explains, and templates for its `Reason`."""

    explains: Collection[FailingRoute.Cause.ValueType]
    cause: str
    advice: str
    command: str


#: The meaning of each finding from the examination of a task, the most conclusive first.
FINDINGS: Final = {
    types.TASK_FINDING_PAUSED: Meaning(
        (_CONNECTION, FailingRoute.CAUSE_NO_ANSWER),
        "its task on {node} is paused",
        "Resume it with `docker unpause`, or replace it with `orch service restart {name}`.",
        "orch service ps {name}",
    ),
    types.TASK_FINDING_ONLY_LOOPBACK: Meaning(
        (_CONNECTION,),
        "its task on {node} listens on port {port} only at localhost",
        "Make its application listen on 0.0.0.0 instead of 127.0.0.1, and deploy it again.",
        "orch logs --tail 20 {name}",
    ),
    types.TASK_FINDING_NOT_LISTENING: Meaning(
        (_CONNECTION,),
        "nothing listens on port {port} in its task on {node}",
        "Give the route the port of its application. If that has stopped listening, run `orch service restart {name}`.",
        "orch logs --tail 20 {name}",
    ),
    types.TASK_FINDING_ACCEPTS_LOCALLY: Meaning(
        (_CONNECTION,),
        "the proxy cannot connect over the network to {node}, where its task accepts connections on port {port}",
        "Check the firewalls between {node} and the other nodes, and any inside the task.",
        "orch doctor network",
    ),
    types.TASK_FINDING_NO_DNS: Meaning(
        IN_APPLICATION,
        "{symptom}, probably because DNS does not respond in its task on {node}",
        "`orch service restart {name}` gives it a new network. If that does not help, look at orchd's log on {node}.",
        "orch doctor network",
    ),
    # A throttled task also fails its health check, and then the service has no task for a while.
    types.TASK_FINDING_THROTTLED: Meaning(
        (*IN_APPLICATION, _CONNECTION, FailingRoute.CAUSE_NO_TASK),
        "{symptom}, probably because its task on {node} is throttled at its CPU limit",
        "Raise deploy.resources.limits.cpus in the stack file, or run `orch service update --limit-cpu CPUS {name}`.",
        "orch stats --no-stream",
    ),
}


def examined_reason(snapshot: Snapshot, service: Service, route: FailingRoute, symptom: str) -> Reason | None:
    """Returns the cause, advice and command for what an examination of a failing route's task has found.

    The result is None if there is no finding, if the finding does not explain the route's current symptom, or if the
    examined node has since gone down.
    """
    meaning = FINDINGS.get(route.finding)
    if meaning is None or route.cause not in meaning.explains or route.finding_node_id in snapshot.down:
        return None
    name, node = quote(service.spec.annotations.name), snapshot.node_name(route.finding_node_id)
    templates = (meaning.cause, meaning.advice, meaning.command)
    return Reason(*(each.format(name=name, node=node, port=route.port, symptom=symptom) for each in templates))


def absent_dependency(snapshot: Snapshot, service: Service, symptom: str) -> Reason | None:
    """Explains a service's failing requests by a required dependency that is scaled to 0 or was removed.

    Returns None if there is no such dependency. Neither condition is reported as a problem of its own.
    """
    stack = snapshot.stack_name(service)
    if not stack:
        return None
    members = {each.spec.annotations.name: each for each in snapshot.services_by_stack[stack]}
    for dependency in service.spec.depends_on:
        if not dependency.required or dependency.condition == types.DEPENDENCY_CONDITION_COMPLETED_SUCCESSFULLY:
            continue
        cause = f"{symptom}, probably because its dependency {dependency.service}"
        member = members.get(dependency.service)
        if member is not None and is_scaled_to_zero(member):
            return Reason(f"{cause} is scaled to 0", "Give that service a replica.", scale_up_command(member))
        # A service outside the stack may merely be hidden from this user.
        if dependency.service.startswith(f"{stack}_") and dependency.service not in snapshot.service_names:
            advice = "Deploy the stack file again to bring it back."
            return Reason(f"{cause} was removed", advice, f"orch stack services {quote(stack)}")
    return None


def likely_dependencies(service: Service, members: Sequence[Service], stack: str) -> Iterator[str]:
    """Yields the names of the services that a service depends on, or seems to use among its stack's `members`.

    Many stack files declare no dependencies. So the members of its pod, the services named in its environment or
    command, and the services that mount volumes count too.
    """
    yield from (each.service for each in service.spec.depends_on)
    container = service.spec.task.container
    text = " ".join([*container.env, *container.entrypoint, *container.args])
    # A name may have dots, and may be part of a longer name, as in `tasks.db.main`. So every separator becomes a dot.
    dotted = re.sub(r"[^\w-]", ".", f" {text} ")
    pod = sidecar_target(service.spec.task) or service.spec.annotations.name
    for member in members:
        name, task = member.spec.annotations.name, member.spec.task
        has_data = any(mount.type == types.MOUNT_TYPE_VOLUME for mount in task.container.mounts)
        short = name.removeprefix(f"{stack}_")
        is_named = f".{name}." in dotted or f".{short}." in dotted
        if has_data or is_named or pod in (name, sidecar_target(task)):
            yield name


def is_scaled_to_zero(service: Service) -> bool:
    """Returns whether a replicated service is set to 0 replicas, as opposed to being idle, skipped or stopped."""
    is_resting = service.idle_since_unix_ms or service.rollout.is_skipped or is_stopped(service)
    return service.spec.mode.HasField("replicated") and not desired_tasks(service) and not is_resting


def scale_up_command(service: Service) -> str:
    """Returns the command that gives a service, or its pod, one replica."""
    return f"orch service scale {quote(sidecar_target(service.spec.task) or service.spec.annotations.name)}=1"
