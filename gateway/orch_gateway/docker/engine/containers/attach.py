"""Attaches a client to the main process of a container."""

from __future__ import annotations

from contextlib import AsyncExitStack
from typing import Final

from aiohttp import web

from orch_docker.container_state import has_ended
from orch_gateway.docker.engine.containers import standalone
from orch_gateway.docker.engine.containers.calls import ContainerCall, requested_size
from orch_gateway.docker.engine.containers.lookup import find_container, running_container
from orch_gateway.docker.routing import ApiRequest, ApiRoute
from orch_gateway.docker.streams import FrameKind, HijackedConnection, hijack
from orch_model.services.modes import is_standalone
from orch_proto.control_pb2 import LogsRequest
from orch_proto.node_pb2 import AttachCall, LogsOptions, RelayCall
from orch_proto.objects_pb2 import Task
from orch_rpc.callers import UserRole


async def attach_container(request: ApiRequest) -> web.StreamResponse:
    """Sends earlier output (``logs``), and connects the client to the process until it exits (``stream``)."""
    task = await find_container(request.backend, request.reference)
    if is_standalone(task) and has_ended(task) and request.flag("stream") and not request.flag("logs"):
        task = await standalone.next_run(request.backend, task)  # docker start --attach
    streams = {name: request.flag(name) for name in ("stdin", "stdout", "stderr")}
    async with AsyncExitStack() as stack:
        call = None
        if request.flag("stream") and not has_ended(task):
            attach = RelayCall(attach=AttachCall(no_stdin=not streams["stdin"]))
            call = await stack.enter_async_context(ContainerCall(request.backend, task.id, attach))
            await call.receive()  # The client relies on getting all output that follows the response.

        async def serve(connection: HijackedConnection) -> None:
            if request.flag("logs"):
                await _send_log(request, task, connection)
            if call is not None:
                await call.connect(connection, **streams)

        return await hijack(request, serve, tty=task.spec.container.tty)


async def _send_log(request: ApiRequest, task: Task, connection: HijackedConnection) -> None:
    call = request.backend.control.Logs(LogsRequest(targets=[task.id], options=LogsOptions(tail_lines=-1)))
    try:
        async for batch in call:
            for line in batch.lines:
                if request.flag(line.stream):
                    await connection.write(FrameKind.STDOUT if line.stream == "stdout" else FrameKind.STDERR, line.line)
    finally:
        await call.aclose()  # type: ignore[attr-defined]


async def resize_container(request: ApiRequest) -> web.Response:
    """Resizes the terminal of the main process, by attaching to it briefly."""
    size, task = requested_size(request), await running_container(request)
    attach = RelayCall(attach=AttachCall(rows=size.rows, columns=size.columns, no_stdin=True))
    async with ContainerCall(request.backend, task.id, attach) as call:
        await call.receive()
    return web.Response()


ROUTES: Final = (
    ApiRoute("POST", "/containers/{id}/attach", attach_container, UserRole.DEPLOY),
    ApiRoute("POST", "/containers/{id}/resize", resize_container, UserRole.DEPLOY),
)
