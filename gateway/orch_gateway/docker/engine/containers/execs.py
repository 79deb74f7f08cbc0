"""The endpoints of ``docker exec``, which run commands in containers.

As in Docker, a command keeps running after the connection that started it has closed.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import Final

from aiohttp import web

from orch import FailedPrecondition, OrchError, Process, UserRole
from orch_docker.documents import Document
from orch_gateway.backend import Backend
from orch_gateway.docker.engine.containers.exec_table import ExecInstance, ExecTable
from orch_gateway.docker.engine.containers.lookup import running_container
from orch_gateway.docker.engine.containers.processes import (
    MAX_TERMINAL_SIZE,
    forward_streams,
    requested_keys,
    requested_size,
)
from orch_gateway.docker.errors import ApiError
from orch_gateway.docker.routing import ApiRequest, ApiRoute
from orch_gateway.docker.streams import HijackedConnection, hijack
from orch_model.templates.placeholders import container_id
from orch_proto.node_pb2 import ExecCall

#: The exit codes for a command that cannot be executed or is not found, as in a shell.
_CANNOT_RUN: Final = 126
_NOT_FOUND: Final = 127
_table: Final = ExecTable()


async def create_exec(request: ApiRequest) -> web.Response:
    """Creates an exec instance for a running container, and responds with its ID. Nothing runs yet."""
    body = await request.document()
    task = await running_container(request, allow_paused=False)
    if not body.texts("Cmd"):
        raise body.error("Cmd", "no command is specified")
    if body.flag("Privileged") and not task.spec.container.privileges.privileged:
        raise body.error("Privileged", "a command cannot have more privileges than its container; use cap_add")
    command = ExecCall(
        task_id=task.id,
        command=body.texts("Cmd"),
        env=[entry for entry in body.texts("Env") if "=" in entry],
        user=body.text("User"),
        working_dir=body.text("WorkingDir"),
        tty=body.flag("Tty"),
        interactive=body.flag("AttachStdin"),
    )
    _read_console_size(body, command)
    instance = ExecInstance(
        request.backend.principal,
        container_id(task),
        command,
        body.flag("AttachStdout"),
        body.flag("AttachStderr"),
        requested_keys(body.text("DetachKeys")),
    )
    return web.json_response({"Id": _table.add(instance)}, status=201)


def _read_console_size(body: Document, command: ExecCall) -> None:
    match body.raw.get("ConsoleSize"):
        case None:
            pass
        case [int(rows), int(columns)] if 0 <= rows <= MAX_TERMINAL_SIZE and 0 <= columns <= MAX_TERMINAL_SIZE:
            command.rows, command.columns = int(rows), int(columns)
        case _:
            raise body.error("ConsoleSize", "expected [height, width]")


async def start_exec(request: ApiRequest) -> web.StreamResponse:
    """Starts the command of an exec instance, either attached to the client's connection or detached."""
    body = await request.document()
    instance = _table.get(request.backend.principal, request.reference)
    is_detached, tty = body.flag("Detach"), body.flag("Tty")
    _read_console_size(body, instance.command)
    if instance.is_started:
        raise ApiError(409, f"exec instance {request.reference} has already been started; create another one")
    instance.is_started = True
    if is_detached:
        await _start_detached(request.backend, instance)
        return web.Response()

    async def serve(connection: HijackedConnection) -> None:
        async with _running(request.backend, instance) as process:
            await forward_streams(
                process,
                connection,
                instance.detach_keys,
                stdin=process.has_stdin,
                stdout=instance.stdout,
                stderr=instance.stderr,
            )
            instance.exit_code = process.exit_code

    return await hijack(request, serve, tty=tty)


@asynccontextmanager
async def _running(backend: Backend, instance: ExecInstance) -> AsyncIterator[Process]:
    command = instance.command
    try:
        instance.process = backend.client.tasks.spawn(
            command.task_id,
            command.command,
            env=dict(entry.split("=", 1) for entry in command.env),
            user=command.user,
            working_dir=command.working_dir,
            stdin=command.interactive,
            tty=command.tty,
            size=(command.rows, command.columns),
            outlives_caller=True,
            exec_id=command.exec_id,
        )
        async with instance.process as process:
            yield process
    except OrchError:
        instance.exit_code = _CANNOT_RUN
        raise
    finally:
        instance.process = None


async def _start_detached(backend: Backend, instance: ExecInstance) -> None:
    """Starts an exec command without attaching to it, and records its exit code in the background.

    Returns as soon as the command has started.
    """
    instance.command.interactive = False
    async with AsyncExitStack() as starting:
        process = await starting.enter_async_context(_running(backend, instance))
        reason = await process.wait_until_started()
        if process.exit_code in {_CANNOT_RUN, _NOT_FOUND} and reason:
            raise FailedPrecondition(reason.decode(errors="replace").strip())
        running = starting.pop_all()

    async def follow() -> None:
        with suppress(OrchError):
            async with running:
                instance.exit_code = await process.wait()

    instance.follower = asyncio.create_task(follow())
    _table.limit_followers()


async def resize_exec(request: ApiRequest) -> web.Response:
    """Resizes the terminal of an exec command.

    The request may arrive before the command has started, so the size is also stored for the start.
    """
    instance = _table.get(request.backend.principal, request.reference)
    size = requested_size(request)
    instance.command.rows, instance.command.columns = size
    if instance.process is not None:
        instance.process.resize(*size)
    return web.Response()


async def inspect_exec(request: ApiRequest) -> web.Response:
    """Responds with the details of an exec instance, including its exit code once its stream has ended."""
    instance = _table.get(request.backend.principal, request.reference)
    command = instance.command
    program, *arguments = command.command
    process = {
        "tty": command.tty,
        "entrypoint": program,
        "arguments": arguments,
        "privileged": False,
        "user": command.user,
    }
    return web.json_response(
        {
            "ID": request.reference,
            "Running": instance.process is not None,
            "ExitCode": instance.exit_code,
            "ProcessConfig": process,
            "OpenStdin": command.interactive,
            "OpenStdout": instance.stdout,
            "OpenStderr": instance.stderr,
            "CanRemove": False,
            "ContainerID": instance.container_id,
            "DetachKeys": "",
            "Pid": 0,
        }
    )


ROUTES: Final = (
    ApiRoute("POST", "/containers/{id}/exec", create_exec, UserRole.DEPLOY),
    ApiRoute("POST", "/exec/{id}/start", start_exec, UserRole.DEPLOY),
    ApiRoute("POST", "/exec/{id}/resize", resize_exec, UserRole.DEPLOY),
    ApiRoute("GET", "/exec/{id}/json", inspect_exec, UserRole.DEPLOY),
)
