"""Finds the dependency that probably makes a service fail. Deploys and `orch status` use the same rule."""

from collections.abc import Container, Iterator, Sequence
from typing import Final

from orch_model.services.modes import desired_tasks, is_job, is_stopped
from orch_model.services.readiness import has_own_ports
from orch_model.services.task_counts import count_tasks, should_run
from orch_proto import defaults
from orch_proto import types_pb2 as types
from orch_proto.objects_pb2 import Service, Task

STARTING: Final = "is still starting"
#: The least certain reason, because some services never listen on a port.
NO_PORT: Final = "has not opened a port yet"


def serving_dependencies(service: Service) -> Iterator[str]:
    """Yields the names of the services that a service requires to be running, rather than to have completed."""
    for each in service.spec.depends_on:
        if each.required and each.condition != types.DEPENDENCY_CONDITION_COMPLETED_SUCCESSFULLY:
            yield each.service


def unavailable_reason(service: Service, tasks: Sequence[Task], down: Container[str], now_ms: int) -> str:
    """Returns why a service cannot answer the services that depend on it, such as "is down", or "" if it can.

    A service that is not meant to run, because it has finished or has no replicas, has no such reason. `down` contains
    the IDs of the nodes that are down.
    """
    has_finished = count_tasks(service, tasks, down).completed or service.rollout.is_skipped
    if is_job(service) or has_finished:
        return ""
    if is_stopped(service):
        return "is stopped"
    if not desired_tasks(service):
        return ""
    live = [task for task in tasks if should_run(task) and task.node_id not in down]
    if running := [task for task in live if task.status.state == types.TASK_STATE_RUNNING]:
        return NO_PORT if all(_may_be_starting(task, now_ms) for task in running) else ""
    is_starting = any(task.node_id and not task.restart_count for task in live)
    return STARTING if is_starting else "is down"


def with_dependency(symptom: str, dependency: Service, reason: str) -> str:
    """Adds an `unavailable_reason` of a dependency to the description of a service's failure."""
    likelihood = "possibly" if reason == NO_PORT else "probably"
    return f"{symptom}; {likelihood} because its dependency {dependency.spec.annotations.name} {reason}"


def _may_be_starting(task: Task, now_ms: int) -> bool:
    """Returns whether a running task is young and has opened no port.

    Without a health check, the task of a new service is RUNNING before its application is ready.
    """
    status = task.status
    if status.listening_ports or status.health.state == types.HEALTH_STATE_HEALTHY or not has_own_ports(task):
        return False
    return now_ms - task.running_since_unix_ms < defaults.STATUS_STARTING_MS
