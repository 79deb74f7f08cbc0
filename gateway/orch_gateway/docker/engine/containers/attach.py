"""Attaches a client to the main process of a container."""

from contextlib import AsyncExitStack, aclosing
from typing import Final

from aiohttp import web

from orch import UserRole
from orch_docker.container_state import has_ended
from orch_gateway.docker.engine.containers import standalone_lifecycle
from orch_gateway.docker.engine.containers.lookup import find_container, running_container
from orch_gateway.docker.engine.containers.processes import forward_streams, requested_keys, requested_size
from orch_gateway.docker.routing import ApiRequest, ApiRoute
from orch_gateway.docker.streams import FrameKind, HijackedConnection, hijack
from orch_model.services.modes import is_standalone
from orch_proto.objects_pb2 import Task


async def attach_container(request: ApiRequest) -> web.StreamResponse:
    """Serves ``docker attach``: connects the client to the standard streams of a container.

    With ``logs``, the earlier output is sent first. With ``stream``, the client stays connected until the process
    exits.
    """
    keys = requested_keys(request.text("detachKeys"))
    task = await find_container(request.backend, request.reference)
    wants_only_new_output = request.flag("stream") and not request.flag("logs")
    if wants_only_new_output and is_standalone(task) and has_ended(task):
        task = await standalone_lifecycle.next_run(request.backend, task)  # docker start --attach
    streams = {name: request.flag(name) for name in ("stdin", "stdout", "stderr")}
    async with AsyncExitStack() as stack:
        process = None
        if request.flag("stream") and not has_ended(task):
            # Attach before responding, because the client relies on getting all output that follows the response.
            process = await stack.enter_async_context(
                request.backend.client.tasks.attach(task.id, stdin=streams["stdin"])
            )

        async def serve(connection: HijackedConnection) -> None:
            if request.flag("logs"):
                await _send_log(request, task, connection)
            if process is not None:
                await forward_streams(process, connection, keys, **streams)

        return await hijack(request, serve, tty=task.spec.container.tty)


async def _send_log(request: ApiRequest, task: Task, connection: HijackedConnection) -> None:
    async with aclosing(request.backend.client.tasks.logs(task.id)) as lines:
        async for line in lines:
            if request.flag(line.stream):
                await connection.write(FrameKind.STDOUT if line.stream == "stdout" else FrameKind.STDERR, line.line)


async def resize_container(request: ApiRequest) -> web.Response:
    """Resizes the terminal of a container's main process, by attaching to the process briefly."""
    size = requested_size(request)
    task = await running_container(request)
    async with request.backend.client.tasks.attach(task.id, size=size):
        return web.Response()


ROUTES: Final = (
    ApiRoute("POST", "/containers/{id}/attach", attach_container, UserRole.DEPLOY),
    ApiRoute("POST", "/containers/{id}/resize", resize_container, UserRole.DEPLOY),
)
