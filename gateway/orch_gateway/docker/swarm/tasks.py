"""The Docker API's ``/tasks`` endpoints, which list and inspect the tasks of services."""

import json
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from orch import InvalidArgument, NotFound, UserRole
from orch_docker.filters import Filters
from orch_docker.list_filters import TASK_FILTERS, task_matches
from orch_docker.service_to_docker import desired_state_name, task_document
from orch_gateway.docker.polling import MIRRORS, find, polled
from orch_gateway.docker.routing import ApiRequest, ApiRoute
from orch_gateway.docker.swarm.logged_tasks import LOGGED_TASKS
from orch_gateway.docker.swarm.services import find_service
from orch_gateway.mirror import MirroredState
from orch_model.services.modes import is_job, slot_of
from orch_model.services.revisions import belongs_to
from orch_model.services.task_counts import is_on_node, is_stopping
from orch_model.templates.placeholders import task_name
from orch_proto.objects_pb2 import Service, Task
from orch_proto.types_pb2 import TASK_STATE_REMOVE, TASK_STATE_RUNNING, TaskState


async def list_tasks(request: ApiRequest, state: MirroredState) -> str:
    """Returns the JSON list of the tasks that match the request's filters."""
    filters = request.filters(TASK_FILTERS, "_up-to-date", "runtime")
    for word in filters.values("desired-state"):
        if f"TASK_STATE_{word.upper()}" not in dict(TaskState.items()):
            raise InvalidArgument(f"invalid desired-state filter {word!r}", "", "use running, shutdown or accepted")
    service_ids = sorted({find_service(state, reference).id for reference in filters.values("service")})
    node_ids = {
        find("node", state.nodes, reference, lambda node: node.description.hostname).id
        for reference in filters.values("node")
    }
    if not service_ids:
        service_ids = [key for key, each in state.services.items() if filters.has_labels(each.spec.annotations.labels)]
        if node_ids and state.followed is not None:
            # Narrow down the services first: asking for the tasks of every service would make the mirror load all of
            # them from now on.
            on_nodes = {task.service_id for task in await request.backend.client.tasks.list(brief=True, node=node_ids)}
            service_ids = [key for key in service_ids if key in on_nodes]
    state = await request.http.app[MIRRORS].with_tasks(request.backend, service_ids)
    listed = _awaited if "true" in filters.values("_up-to-date") else _listed
    items: list[str] = []
    for service_id in service_ids:
        if service := state.services.get(service_id):  # The state was just reloaded, and the service may be gone.
            for task, text in listed(state, service, filters):
                if not node_ids or task.node_id in node_ids:
                    items.append(text)
    return f"[{','.join(items)}]"


def _listed(state: MirroredState, service: Service, filters: Filters) -> Iterator[tuple[Task, str]]:
    """Yields each task of a service that matches the filters, together with its JSON."""
    for task in state.tasks_by_service[service.id]:
        # Hide the finished tasks of a removed service, because `docker stack rm --detach=false` waits reliably only
        # while the list has no finished task.
        if _matches(task, service, filters) and (is_on_node(task) or not service.pending_delete):
            yield task, state.json_of(task, task_document)


def _awaited(state: MirroredState, service: Service, filters: Filters) -> Iterator[tuple[Task, str]]:
    """Yields a service's tasks with their JSON, adjusted so that Docker's progress bars wait for old tasks.

    Only those progress bars use the filter ``_up-to-date``. The command returns once the right number of tasks is
    running and meant to run. So that it waits for old processes to exit, a surplus task is reported as meant to run
    until it has stopped, and a replacement is hidden until its predecessor has stopped.
    """
    tasks = state.tasks_by_service[service.id]
    stopping = []
    if not is_job(service):
        stopping = [each for each in tasks if is_stopping(each) and each.node_id not in state.down]
    stopping_slots = {slot_of(task) for task in stopping}
    surplus = {task.id for task in stopping if task.desired_state == TASK_STATE_REMOVE}
    for task, text in _listed(state, service, filters):
        if task.id in surplus:
            yield task, json.dumps({**json.loads(text), "DesiredState": "running"})
        elif belongs_to(task, service):
            is_running = task.status.state == task.desired_state == TASK_STATE_RUNNING
            awaits_predecessor = is_running and slot_of(task) in stopping_slots
            if not awaits_predecessor:
                yield task, text


async def inspect_task(request: ApiRequest, state: MirroredState) -> str:
    """Returns the JSON of one task. A removed task that recently appeared in the client's logs gets a stub."""
    if request.reference in state.tasks:
        return state.json_of(state.tasks[request.reference], task_document)
    found = {}
    if logged := request.http.app[LOGGED_TASKS].as_removed(request.backend.principal, request.reference):
        if logged.service_id in state.services and is_job(state.services[logged.service_id]):
            logged.job_iteration = 0  # Docker numbers the slots of jobs differently
        found[logged.id] = logged
    with suppress(NotFound):
        task = await request.backend.client.tasks.get(request.reference)
        found[task.id] = task
    return json.dumps(task_document(find("task", found, request.reference, task_name), state.networks))


def _matches(task: Task, service: Service, filters: Filters) -> bool:
    return (
        task_matches(filters, task, service.spec.annotations.labels)
        and filters.matches("desired-state", lambda word: word.lower() == desired_state_name(task))
        and filters.equals("runtime", "container")
    )


ROUTES: Final = (
    ApiRoute("GET", "/tasks", polled(list_tasks), UserRole.READ),
    ApiRoute("GET", "/tasks/{id}", polled(inspect_task), UserRole.READ),
)
