"""The ``/tasks`` endpoints."""

from __future__ import annotations

from typing import Final

from orch import InvalidArgument, UserRole
from orch_docker.service_to_docker import desired_state_name, task_document
from orch_gateway.docker.filters import Filters
from orch_gateway.docker.polling import find, polled
from orch_gateway.docker.routing import ApiRequest, ApiRoute
from orch_gateway.docker.swarm.services import find_service
from orch_gateway.mirror import MirroredState
from orch_model.templates.placeholders import task_name
from orch_proto.objects_pb2 import Service, Task
from orch_proto.types_pb2 import TaskState


def list_tasks(request: ApiRequest, state: MirroredState) -> str:
    """Lists the tasks that match the filters."""
    filters = request.filters("id", "name", "label", "service", "node", "desired-state", "_up-to-date", "runtime")
    for word in filters.values("desired-state"):
        if f"TASK_STATE_{word.upper()}" not in dict(TaskState.items()):
            raise InvalidArgument(f"invalid desired-state filter {word!r}", "", "use running, shutdown or accepted")
    service_ids = sorted({find_service(state, reference).id for reference in filters.values("service")})
    node_ids = {
        find("node", state.nodes, reference, lambda node: node.description.hostname).id
        for reference in filters.values("node")
    }
    items = (
        state.json_of(task, task_document)
        for service_id in service_ids or state.services
        for task in state.tasks_by_service[service_id]
        if (not node_ids or task.node_id in node_ids) and _matches(task, state.services[service_id], filters)
    )
    return f"[{','.join(items)}]"


def inspect_task(request: ApiRequest, state: MirroredState) -> str:
    """Returns one task."""
    return state.json_of(find("task", state.tasks, request.reference, task_name), task_document)


def _matches(task: Task, service: Service, filters: Filters) -> bool:
    return (
        filters.matches("id", task.id.startswith)
        and filters.matches("name", task_name(task).startswith)
        and filters.has_labels(service.spec.annotations.labels)
        and filters.matches("desired-state", lambda word: word.lower() == desired_state_name(task))
        and filters.matches("_up-to-date", lambda word: word != "true" or _is_up_to_date(task, service))
        and filters.equals("runtime", "container")
    )


def _is_up_to_date(task: Task, service: Service) -> bool:
    # A new placement keeps the version. The orchestrator copies it to the tasks that may stay where they are.
    return task.spec_version == service.spec_version and task.spec.placement == service.spec.task.placement


ROUTES: Final = (
    ApiRoute("GET", "/tasks", polled(list_tasks), UserRole.READ),
    ApiRoute("GET", "/tasks/{id}", polled(inspect_task), UserRole.READ),
)
