"""The endpoints that pause, signal, stop, restart, wait for and remove containers.

The handlers here are for the tasks of services, where the service replaces a container that has exited. The routes send
most requests for standalone containers to `standalone_lifecycle` first.
"""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final

from aiohttp import web

from orch import FailedPrecondition, InvalidArgument, NotFound, Unavailable, UserRole
from orch_docker.container_state import exit_code, has_ended, is_running
from orch_gateway.backend import Backend
from orch_gateway.docker.engine.containers import standalone_lifecycle
from orch_gateway.docker.engine.containers.lookup import find_container, has_container, running_container, wait_until
from orch_gateway.docker.engine.containers.standalone_lifecycle import either
from orch_gateway.docker.errors import ApiError
from orch_gateway.docker.routing import ApiRequest, ApiRoute
from orch_gateway.docker.streams import json_line, stream_bytes
from orch_model.templates.placeholders import task_name
from orch_proto.objects_pb2 import Task
from orch_proto.types_pb2 import RESTART_CONDITION_NONE

#: How long a handler waits for the node to report a change, so that the client's next request sees it.
_REPORT_TIMEOUT_S: Final = 5.0
#: The longest grace period, which is also used for the unlimited one of ``t=-1``.
_LONGEST_GRACE_S: Final = 86_400
_WAIT_CONDITIONS: Final[dict[str, Callable[[Task], bool]]] = {
    "not-running": has_ended,
    "next-exit": has_ended,
    "removed": lambda task: not has_container(task),
}


async def set_paused(request: ApiRequest, *, paused: bool) -> web.Response:
    """Pauses or resumes a container."""
    task = await running_container(request)
    if task.status.paused == paused:
        raise ApiError(409, f"container {task_name(task)} is {'already' if paused else 'not'} paused")
    tasks = request.backend.client.tasks
    await (tasks.pause if paused else tasks.unpause)(task.id)
    await _await_report(request.backend, task, lambda current: current.status.paused == paused)
    return web.Response(status=204)


async def kill_container(request: ApiRequest) -> web.Response:
    """Sends a signal to a container's main process. After SIGKILL, also waits for the container to exit."""
    task = await running_container(request)
    if await request.backend.client.tasks.kill(task.id, request.text("signal")) is not None:
        await _await_report(request.backend, task, has_ended)
    return web.Response(status=204)


async def stop_container(request: ApiRequest) -> web.Response:
    """Stops the container of a service's task with its stop signal, and SIGKILL after the grace period."""
    task = await find_container(request.backend, request.reference)
    if not is_running(task):
        return web.Response(status=304)
    await _stop(request, task)
    return web.Response(status=204)


async def restart_container(request: ApiRequest) -> web.Response:
    """Restarts a service's container by stopping it, so that the service starts a replacement task.

    A task never runs twice, so the response is 409 if the service would not replace it.
    """
    task = await find_container(request.backend, request.reference)
    restarts = task.spec.restart.condition != RESTART_CONDITION_NONE
    would_be_replaced = is_running(task) and restarts and not task.HasField("job_iteration")
    if not would_be_replaced:
        raise ApiError(
            409,
            f"cannot restart {task_name(task)}: a task runs only once, and stopping this one would not start "
            f"another; run docker service update --force {task.service_name}",
        )
    await _stop(request, task)
    return web.Response(status=204)


async def wait_container(request: ApiRequest) -> web.StreamResponse:
    """Serves ``docker wait`` for a service's task.

    The headers are sent at once, and the exit code follows when the requested condition is met.
    """
    condition = _WAIT_CONDITIONS.get(request.text("condition") or "not-running")
    if condition is None:
        raise InvalidArgument("invalid condition", "", f"use one of {', '.join(_WAIT_CONDITIONS)}")
    task = await find_container(request.backend, request.reference)

    def failure(error: object) -> bytes:
        return json_line({"StatusCode": 255, "Error": {"Message": str(error)}})

    async def status() -> AsyncGenerator[bytes]:
        yield b""
        last = await wait_until(request.backend, task, condition)
        if has_ended(last):
            yield json_line({"StatusCode": exit_code(last)})
        else:
            yield failure("the task was removed, so its exit status is unknown")

    return await stream_bytes(request, status(), "application/json", encode_error=failure)


async def remove_container(request: ApiRequest) -> web.Response:
    """Serves ``docker rm`` for a service's task, by hiding its container from the container lists.

    The task stays in the service's history. With ``force``, a running container is killed first.
    """
    backend = request.backend
    task = await find_container(backend, request.reference)
    if request.flag("link"):
        raise InvalidArgument("cannot remove a link", "orch has no container links")
    if is_running(task):
        if not request.flag("force"):
            raise ApiError(409, f"cannot remove {task_name(task)}: it is running; stop it first or use --force")
        await _end(backend, task, backend.client.tasks.kill(task.id))
    # The node deletes the container's files automatically, but only a manager can mark it as removed.
    if backend.is_manager:
        with suppress(NotFound):
            await backend.client.tasks.remove_container(task.id)
    elif not request.flag("force"):
        backend.require_manager()
    return web.Response(status=204)


async def _stop(request: ApiRequest, task: Task) -> None:
    """Stops a task's container with the signal and timeout from a stop or restart request."""
    backend = request.backend
    grace_ms = None
    if request.text("t"):
        seconds = request.integer("t")
        grace_ms = 1000 * (seconds if 0 <= seconds < _LONGEST_GRACE_S else _LONGEST_GRACE_S)
    await _end(backend, task, backend.client.tasks.stop(task.id, signal=request.text("signal"), grace_ms=grace_ms))


async def _end(backend: Backend, task: Task, ending: Awaitable[object]) -> None:
    """Awaits a call that stops or kills a container, and then waits briefly for the exit to be reported.

    If the call fails because the container has already exited, the error is ignored.
    """
    try:
        await ending
    except FailedPrecondition, NotFound:
        if not await _await_report(backend, task, has_ended):
            raise
    else:
        await _await_report(backend, task, has_ended)


async def _await_report(backend: Backend, task: Task, condition: Callable[[Task], bool]) -> bool:
    try:
        async with asyncio.timeout(_REPORT_TIMEOUT_S):
            await wait_until(backend, task, condition)
    except TimeoutError, Unavailable:  # The node has made the change, even if no manager knows of it yet.
        return False
    return True


ROUTES: Final = (
    ApiRoute("POST", "/containers/{id}/pause", partial(set_paused, paused=True), UserRole.DEPLOY),
    ApiRoute("POST", "/containers/{id}/unpause", partial(set_paused, paused=False), UserRole.DEPLOY),
    ApiRoute("POST", "/containers/{id}/kill", either(standalone_lifecycle.kill, kill_container), UserRole.DEPLOY),
    ApiRoute("POST", "/containers/{id}/stop", either(standalone_lifecycle.stop, stop_container), UserRole.DEPLOY),
    ApiRoute(
        "POST", "/containers/{id}/restart", either(standalone_lifecycle.restart, restart_container), UserRole.DEPLOY
    ),
    ApiRoute("POST", "/containers/{id}/wait", either(standalone_lifecycle.wait, wait_container), UserRole.READ),
    ApiRoute("DELETE", "/containers/{id}", either(standalone_lifecycle.remove, remove_container), UserRole.DEPLOY),
)
