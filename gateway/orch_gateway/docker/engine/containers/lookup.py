"""Finds the task behind a container's name or ID, and waits for it to change."""

import asyncio
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from orch import InvalidArgument, NotFound
from orch_docker.container_state import is_restarting, is_running
from orch_gateway.backend import Backend
from orch_gateway.docker.errors import ApiError
from orch_gateway.docker.routing import ApiRequest
from orch_model.access.teams import starts_with_team, stated_name
from orch_model.name_resolution import Names, best_matches, may_be_id, task_names
from orch_model.services.modes import is_standalone
from orch_model.services.standalone_runs import created_at_ms
from orch_model.templates.placeholders import container_id, container_key, task_name
from orch_proto import defaults
from orch_proto.objects_pb2 import Task
from orch_support.waiting import wait_for_event

_FIRST_POLL_S: Final = 0.02
_LONGEST_POLL_S: Final = 0.5
_restarts: Final[dict[str, asyncio.Event]] = {}
_TEMPORARY_NAME: Final = re.compile("(?P<id>[0-9a-f]{12})_(?P<name>.+)")


def has_container(task: Task) -> bool:
    """Returns whether the Docker API shows a task as a container.

    A standalone container always appears. A service's task appears from when it has a container until that is removed.
    """
    return is_standalone(task) or (bool(task.status.container.container_id) and not task.container_removed)


async def local_containers(backend: Backend) -> list[Task]:
    """Returns the latest task of each container on this node, with the newest container first."""
    node_id = (await backend.node_info()).node_id
    tasks = await backend.client.tasks.list(node=node_id) if node_id else []
    tasks.sort(key=lambda task: task.meta.created_at_unix_ms)
    latest_runs = {container_id(task): task for task in tasks if has_container(task)}
    return sorted(latest_runs.values(), key=created_at_ms)[::-1]


def own_name(backend: Backend, name: str) -> str:
    """Converts a container name from a Docker client into the name under which orch stores it.

    The leading slash is removed. In addition, while Compose replaces a container, it calls the new one ``ID_NAME``. A
    team's names must start with the team's name, so for a team member this becomes ``NAME_ID``.
    """
    name = name.removeprefix("/")
    team = stated_name(backend.principal.team)
    match = _TEMPORARY_NAME.fullmatch(name)
    is_outside_team = team and not starts_with_team(name, team)
    if match and is_outside_team:
        return f"{match['name']}_{match['id']}"
    return name


async def find_container(backend: Backend, reference: str) -> Task:
    """Returns the task behind a container's name, ID or ID prefix.

    On a manager, the containers of other nodes are found too, by name or by at least a short ID.

    Raises:
        NotFound: the client can see no such container.
        InvalidArgument: the reference is ambiguous.
        Unavailable: the container was not found, but only a manager could tell whether it exists.
    """
    reference = own_name(backend, reference)
    names_of = _all_names_of if may_be_id(reference) else _names_of
    found = best_matches(reference, await local_containers(backend), names_of)
    # Even a local match is not final: its name may equal the ID, or the full name, of a task on another node.
    has_id = may_be_id(reference.rpartition(".")[2])
    local_ids = {container_id(task) for task in found}
    may_be_elsewhere = (has_id or not found) and reference not in local_ids
    if backend.is_manager and may_be_elsewhere:
        task = await _find_in_cluster(backend, reference, has_id=has_id)
        if task is not None and container_id(task) not in local_ids:
            found = best_matches(reference, [*found, task], names_of)
    if len(found) > 1:
        raise InvalidArgument(f"several containers have the name or ID prefix {reference}", "", "use the full ID")
    if not found:
        await backend.require_all_containers(reference)
        raise NotFound(f"No such container: {reference}")
    return found[0]


async def _find_in_cluster(backend: Backend, reference: str, *, has_id: bool) -> Task | None:
    """Asks the manager for the container with this name or ID on any node, and returns None if none has it.

    The manager also resolves short task names such as ``web.1``. Those matches are discarded, because they are not
    container names.
    """
    try:
        task = await backend.client.tasks.get(reference)
    except NotFound:
        return None
    except InvalidArgument:
        if has_id:
            raise
        return None
    is_meant = has_id or reference == task_name(task)
    return task if is_meant and has_container(task) else None


@contextmanager
def restarting(key: str) -> Iterator[None]:
    """Marks a container as being restarted through this gateway, for the duration of the block.

    `key` is the container's `container_key`. `find_settled_container` waits for the block to end.
    """
    _restarts[key] = done = asyncio.Event()
    try:
        yield
    finally:
        done.set()
        if _restarts.get(key) is done:
            del _restarts[key]


async def find_settled_container(request: ApiRequest) -> Task:
    """Returns the container in the request's path, first waiting for a restart in progress to finish.

    An attached ``compose up`` inspects a container as soon as it dies, and exits if the container seems to stay
    stopped.
    """
    task = await find_container(request.backend, request.reference)
    done = _restarts.get(container_key(task))
    if is_running(task) or done is None:
        return task
    await wait_for_event(done, defaults.RPC_TIMEOUT_MS / 1000)
    return await find_container(request.backend, container_id(task))


def _names_of(task: Task) -> Names:
    return Names((container_id(task),), (task_name(task),))


def _all_names_of(task: Task) -> Names:
    """Returns a container's names and IDs, including those that ``orch`` prints for a standalone one.

    A service's task gets no additional IDs, because its ID must refer to that task alone.
    """
    return task_names(task) if is_standalone(task) else _names_of(task)


async def running_container(request: ApiRequest, *, allow_paused: bool = True) -> Task:
    """Returns the container in the request's path, or raises a 409 `ApiError` if it is not running.

    A paused container counts as running unless `allow_paused` is false.
    """
    task = await find_container(request.backend, request.reference)
    if is_restarting(task):
        raise ApiError(409, f"container {task_name(task)} is restarting; see why with docker logs")
    if not is_running(task):
        raise ApiError(409, f"container {task_name(task)} is not running")
    if task.status.paused and not allow_paused:
        raise ApiError(409, f"container {task_name(task)} is paused; resume it with docker unpause")
    return task


async def wait_until(backend: Backend, task: Task, condition: Callable[[Task], bool]) -> Task:
    """Polls a task until it meets a condition or is deleted, and returns the task as last seen."""
    delay_s = _FIRST_POLL_S
    while not condition(task):
        await asyncio.sleep(delay_s)
        delay_s = min(delay_s * 1.5, _LONGEST_POLL_S)
        try:
            task = await backend.client.tasks.get(task.id)
        except NotFound:
            break
    return task
