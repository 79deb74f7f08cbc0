"""The endpoints that create, start, stop and remove standalone containers, and change their networks.

A standalone container is one from ``docker run``, which is not part of a service. `stop_remove` has the corresponding
handlers for the tasks of services.
"""

import signal
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final, cast

from aiohttp import web

from orch import AlreadyExists, Container, ContainerNotStartedError, InvalidArgument, NotFound, OrchError, UserRole
from orch_docker.container_state import is_restarting, is_running
from orch_docker.list_filters import PRUNE_FILTERS
from orch_docker.standalone import ignored_warnings, read_attachment, read_changeable, read_standalone_spec
from orch_gateway.backend import Backend
from orch_gateway.docker.engine.containers.listing import describe
from orch_gateway.docker.engine.containers.lookup import find_container, local_containers, own_name, restarting
from orch_gateway.docker.engine.containers.sizes import ContainerSizes
from orch_gateway.docker.errors import ApiError
from orch_gateway.docker.routing import ApiRequest, ApiRoute, Handler
from orch_gateway.docker.streams import json_line, stream_bytes
from orch_model.prune_filters import is_selected
from orch_model.services.container_settings import signal_number
from orch_model.services.modes import is_standalone
from orch_model.services.standalone_runs import created_at_ms
from orch_model.templates.placeholders import container_id, docker_id, task_name
from orch_proto import defaults
from orch_proto.objects_pb2 import Task
from orch_proto.types_pb2 import RESTART_CONDITION_NONE, Mount

#: Text to append to a start error, by exit code. The docker command derives its own exit code from these words.
_START_FAILURES: Final = {126: " (permission denied)", 127: " (executable file not found)"}

#: A handler for a standalone container. It returns None to pass the request on to the handler for services' tasks.
type _Operation = Callable[[ApiRequest, Container], Awaitable[web.StreamResponse | None]]


def either(for_standalone: _Operation, for_task: Handler) -> Handler:
    """Returns a handler that dispatches on whether the request's container is standalone or a task.

    A standalone container goes to `for_standalone`, and needs a manager. `for_task` serves the tasks of services, and
    any request for which `for_standalone` returns None.
    """

    async def handle(request: ApiRequest) -> web.StreamResponse:
        task = await find_container(request.backend, request.reference)
        response = None
        if is_standalone(task):
            request.backend.require_manager()
            async with request.backend.client.containers.open(task) as container:
                response = await for_standalone(request, container)
        return await for_task(request) if response is None else response

    return handle


async def create(request: ApiRequest) -> web.Response:
    """Creates a standalone container on this node, and responds once it is ready to start."""
    backend = request.backend
    node = await request.backend.node_info()
    backend.require_manager(f'To run a container here, use "orch run --node {node.hostname} IMAGE" on a manager')
    node_id = node.node_id
    body = await request.document()
    name = own_name(backend, request.text("name")) or await backend.client.containers.new_name()
    sources = body.child("HostConfig").texts("VolumesFrom")
    inherited = [mount for source in reversed(sources) for mount in await _mounts_from(backend, node_id, source)]
    spec, warnings = read_standalone_spec(body, name, node_id, inherited)
    if request.text("platform"):
        warnings.append("the platform has no effect: the container uses the image for its node")
    await _require_image(backend, node_id, body.text("Image"))
    try:
        async with backend.client.containers.create(spec) as container:
            return web.json_response(
                {"Id": docker_id(container.id), "Warnings": warnings + container.warnings}, status=201
            )
    except NotFound as error:  # A 404 would make the client pull the image.
        raise ApiError(400, str(error)) from error
    except AlreadyExists as error:
        raise await _name_conflict(backend, name) from error


async def _name_conflict(backend: Backend, name: str) -> ApiError:
    """Returns the 409 error for a container name that is already in use.

    The message starts like Docker's, because clients match on it.
    """
    used_by = "a service"
    with suppress(OrchError):
        if key := await backend.client.containers.find_id(name):
            used_by = f'container "{docker_id(key)}"'
    advice = "Remove or rename it, or choose another name."
    return ApiError(409, f'Conflict. The container name "/{name}" is already in use by {used_by}. {advice}')


async def _rename(request: ApiRequest, container: Container) -> web.Response:
    name = own_name(request.backend, request.text("name"))
    try:
        await container.rename(name)
    except AlreadyExists as error:
        raise await _name_conflict(request.backend, name) from error
    return web.Response(status=204)


async def _update(request: ApiRequest, container: Container) -> web.Response:
    body = await request.document()
    await container.update(partial(read_changeable, body))
    return web.json_response({"Warnings": ignored_warnings(body)})


async def _refuse_task(request: ApiRequest) -> web.Response:
    task = await find_container(request.backend, request.reference)
    advice = f"its name and settings come from the service {task.service_name}; use docker service update"
    raise ApiError(409, f"cannot change {task_name(task)}: it is a task, and {advice}")


async def _mounts_from(backend: Backend, node_id: str, source: str) -> list[Mount]:
    """Returns the mounts that ``--volumes-from CONTAINER[:ro]`` copies from another container.

    They become ordinary mounts of the new container, so the manager's admission checks apply to them.
    """
    reference, _, mode = source.partition(":")
    what = f"cannot use the volumes of {source}"
    try:
        task = await find_container(backend, reference)
    except NotFound as error:  # A 404 would make the client pull the image.
        raise InvalidArgument(what, str(error)) from error
    if task.node_id != node_id or mode not in ("", "ro", "rw"):
        raise InvalidArgument(what, "expected a container on this node, optionally followed by :ro or :rw")
    mounts = [mount for mount in (await describe(backend, [task]))[0].mounts if mount.source]
    for mount in mounts:
        mount.read_only |= mode == "ro"
    return mounts


async def _require_image(backend: Backend, node_id: str, image: str) -> None:
    """Raises `NotFound` if no node has the image, so that the client pulls it with its own credentials."""
    if not image:
        raise InvalidArgument("cannot create the container", "no image was given")
    with suppress(NotFound):
        await backend.client.images.inspect(image, node=node_id)
        return
    with suppress(OrchError):  # another node may be failing
        await backend.client.images.inspect(image)
        return
    raise NotFound(f"No such image: {image}")


async def next_run(backend: Backend, task: Task) -> Task:
    """Prepares the next run of a stopped standalone container, and returns that run's task.

    This lets a client attach to the container before starting it.
    """
    backend.require_manager()
    async with backend.client.containers.open(task) as container:
        await container.prepare()
        return container.task


async def _start(_request: ApiRequest, container: Container) -> web.Response:
    if container.is_running:
        return web.Response(status=304)
    return await _started(container.start())


async def _started(starting: Awaitable[None]) -> web.Response:
    """Awaits a container's start, and responds with 204 or raises the error that Docker would give.

    A command that cannot be executed is a client error (400). Any other failure to start is a server error (500).
    """
    try:
        await starting
    except ContainerNotStartedError as error:
        words = _START_FAILURES.get(error.exit_code, "")
        raise ApiError(400 if words else 500, f"{error}{words}") from error
    return web.Response(status=204)


async def _start_task(request: ApiRequest) -> web.Response:
    task = await find_container(request.backend, request.reference)
    if is_running(task):
        return web.Response(status=304)
    advice = f"run docker service update --force {task.service_name}"
    raise ApiError(409, f"cannot start {task_name(task)}: a task runs only once; {advice}")


async def stop(request: ApiRequest, container: Container) -> web.Response:
    """Stops a standalone container, which then stays stopped regardless of its restart policy."""
    if not container.is_running:
        return web.Response(status=304)
    await container.stop(**_stop_options(request))
    return web.Response(status=204)


async def restart(request: ApiRequest, container: Container) -> web.Response:
    """Restarts a standalone container, or just starts it if it is not running."""
    with restarting(container.id):
        return await _started(container.restart(**_stop_options(request)))


async def kill(request: ApiRequest, container: Container) -> web.Response | None:
    """Handles the part of ``docker kill`` that concerns a standalone container's restart policy.

    As in Docker, the container is not restarted after SIGKILL or its stop signal. SIGKILL, or any signal while the
    container waits for a restart, stops it here. Otherwise this returns None, and `kill_container` sends the signal.
    """
    number = signal_number(request.text("signal") or "KILL")
    task = container.task
    if not container.is_running or not number:
        return None
    if number == signal.SIGKILL or is_restarting(task):
        await container.stop(signal=signal.SIGKILL, grace_ms=0)
        return web.Response(status=204)
    if task.spec.restart.condition != RESTART_CONDITION_NONE:
        [described] = await describe(request.backend, [task])
        name = task.spec.container.stop_signal or described.image.text("StopSignal") or defaults.STOP_SIGNAL
        if number == signal_number(name):
            await container.suspend_restarts()
    return None


async def remove(request: ApiRequest, container: Container) -> web.Response | None:
    """Removes a standalone container with its files and its log. A running one needs ``force``."""
    if request.flag("link"):
        return None
    if container.is_running and not request.flag("force"):
        raise ApiError(
            409,
            f"cannot remove {container.name}: it is running; stop the container before you remove it, or use --force",
        )
    await container.remove(force=True, volumes=request.flag("v"))
    return web.Response(status=204)


async def prune(request: ApiRequest) -> web.Response:
    """Removes this node's standalone containers that are not running."""
    backend = request.backend
    conditions = request.filters(PRUNE_FILTERS).prune_filter()
    backend.require_leader()
    removed = []
    freed_bytes = 0
    sizes = None
    tasks = await local_containers(backend) if backend.is_manager else []  # Only a manager can remove a container.
    for task in tasks:
        is_wanted = is_selected(conditions, task.spec.container.labels, created_at_ms(task))
        if is_standalone(task) and is_wanted and not is_running(task):
            if sizes is None:
                sizes = await ContainerSizes.measure(backend)
            if await backend.client.containers.remove_if_stopped(task):
                removed.append(container_id(task))
                freed_bytes += sizes.layer_bytes(task)
    return web.json_response({"ContainersDeleted": removed, "SpaceReclaimed": freed_bytes})


async def wait(request: ApiRequest, container: Container) -> web.StreamResponse | None:
    """Serves ``docker wait`` for a standalone container.

    The headers are sent at once, and the exit code follows when the requested condition is met. Returns None for an
    unknown condition, which `wait_container` then refuses.
    """
    condition = request.text("condition") or "not-running"
    if condition not in {"not-running", "next-exit", "removed"}:
        return None

    async def status() -> AsyncGenerator[bytes]:
        yield b""
        yield json_line({"StatusCode": await container.wait(cast("Any", condition))})

    return await stream_bytes(request, status(), "application/json")


def _stop_options(request: ApiRequest) -> dict[str, Any]:
    return {"signal": request.text("signal"), "grace_ms": request.integer("t") * 1000 if request.text("t") else None}


async def change_networks(request: ApiRequest) -> web.Response:
    """Connects a standalone container to a network, or disconnects it, depending on the request's path.

    The name of a service is accepted in place of a container, and updates that service.
    """
    backend = request.backend
    body = await request.document()
    member = await _network_member(backend, body.text("Container"))
    attachment = read_attachment(request.reference, body.child("EndpointConfig"))
    containers = backend.client.containers
    if request.http.path.endswith("/connect"):
        await containers.connect(member, attachment)
    else:
        await containers.disconnect(member, attachment.target)
    return web.Response()


async def _network_member(backend: Backend, reference: str) -> str:
    """Returns the ID of the standalone container or service whose networks are to be changed.

    A service's task is refused with 403, because only the whole service can be changed.
    """
    try:
        task = await find_container(backend, reference)
    except NotFound as no_container:
        try:
            return (await backend.client.services.get(reference)).id
        except NotFound:
            raise no_container from None
    if not is_standalone(task):
        advice = f"name the service {task.service_name} to update all its tasks"
        raise ApiError(403, f"cannot change the networks of {task_name(task)}: it is a task; {advice}")
    return task.service_id


ROUTES: Final = (
    ApiRoute("POST", "/containers/create", create, UserRole.DEPLOY),
    ApiRoute("POST", "/containers/prune", prune, UserRole.DEPLOY),
    ApiRoute("POST", "/containers/{id}/start", either(_start, _start_task), UserRole.DEPLOY),
    ApiRoute("POST", "/containers/{id}/rename", either(_rename, _refuse_task), UserRole.DEPLOY),
    ApiRoute("POST", "/containers/{id}/update", either(_update, _refuse_task), UserRole.DEPLOY),
    ApiRoute("POST", "/networks/{id}/connect", change_networks, UserRole.DEPLOY, managers_only=True),
    ApiRoute("POST", "/networks/{id}/disconnect", change_networks, UserRole.DEPLOY, managers_only=True),
)
