"""Streams the logs of containers, tasks and services."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator
from dataclasses import dataclass
from typing import Final

from aiohttp import web

from orch_docker.documents import timestamp
from orch_gateway.docker.engine.containers.lookup import find_container
from orch_gateway.docker.routing import ApiRequest, ApiRoute
from orch_gateway.docker.streams import FrameKind, frame, output_type, stream_bytes
from orch_proto.control_pb2 import LogsRequest
from orch_proto.node_pb2 import LogLine, LogsOptions
from orch_proto.objects_pb2 import Service, Task
from orch_rpc.callers import UserRole
from orch_rpc.errors import InvalidArgument, OrchError, Unavailable
from orch_support.text import is_decimal

#: How long after ``until`` a line may still be on its way.
_LATE_LINES_S: Final = 1.0


@dataclass(frozen=True, slots=True)
class LogFormat:
    """How a client wants its lines."""

    tty: bool
    timestamps: bool = False
    details: bool = False
    #: Empty for a container, which has no details.
    service_id: str = ""

    def encode(self, line: LogLine) -> bytes:
        """Returns a line as one frame."""
        prefix = f"{timestamp(line.timestamp_unix_ns)} " if self.timestamps else ""
        if self.details:
            ids = {"node": line.node_id, "service": self.service_id, "task": line.task_id} if self.service_id else {}
            prefix += ",".join(f"com.docker.swarm.{kind}.id={value}" for kind, value in ids.items()) + " "
        text = b"orch: " + line.line + b"\n" if line.stream == "orch" else line.line
        kind = FrameKind.STDOUT if line.stream == "stdout" else FrameKind.STDERR
        return frame(kind, prefix.encode() + text, tty=self.tty)

    def encode_error(self, error: OrchError) -> bytes:
        """Returns the frame that ends a failed stream."""
        return frame(FrameKind.ERROR, f"{error}\n".encode(), tty=self.tty)


async def container_logs(request: ApiRequest) -> web.StreamResponse:
    """Streams the log of a container."""
    task = await find_container(request.backend, request.reference)
    return await _respond(request, task.id, "", tty=task.spec.container.tty)


async def task_logs(request: ApiRequest) -> web.StreamResponse:
    """Streams the log of a task on any node."""
    task = await request.backend.get(Task, request.reference)
    return await _respond(request, task.id, task.service_id, tty=task.spec.container.tty)


async def service_logs(request: ApiRequest) -> web.StreamResponse:
    """Streams the logs of a service's tasks. Following includes the tasks that start later."""
    service = await request.backend.get(Service, request.reference)
    return await _respond(request, service.id, service.id, tty=service.spec.task.container.tty)


async def _respond(request: ApiRequest, target: str, service_id: str, *, tty: bool) -> web.StreamResponse:
    form = LogFormat(tty, request.flag("timestamps"), request.flag("details"), service_id)
    chunks = _chunks(request, target, form)
    return await stream_bytes(request, chunks, output_type(request, tty=tty), encode_error=form.encode_error)


async def _chunks(request: ApiRequest, target: str, form: LogFormat) -> AsyncGenerator[bytes]:
    since_ns, until_ns = request.time_ns("since"), request.time_ns("until")
    options = _options(request, since_ns, until_ns)
    yield b""
    call = request.backend.control.Logs(LogsRequest(targets=[target], options=options))
    batches, problems = aiter(call), {}
    try:
        while True:
            timeout_s = max(until_ns / 1e9 - time.time(), 0) + _LATE_LINES_S if until_ns and options.follow else None
            try:
                async with asyncio.timeout(timeout_s):
                    lines = (await anext(batches)).lines
            except (StopAsyncIteration, TimeoutError):
                break
            # The docker command rejects a line without a task. Like Swarm, report missing nodes at the end.
            problems.update({line.node_id: line.line.decode(errors="replace") for line in lines if not line.task_id})
            yield b"".join(
                form.encode(line)
                for line in lines
                if line.task_id and since_ns <= line.timestamp_unix_ns <= (until_ns or line.timestamp_unix_ns)
            )
    finally:
        await call.aclose()  # type: ignore[attr-defined]
    if problems:
        raise Unavailable("incomplete log stream", "; ".join(problems.values()))


def _options(request: ApiRequest, since_ns: int, until_ns: int) -> LogsOptions:
    if not (request.flag("stdout") or request.flag("stderr")):
        raise InvalidArgument("no stream is selected", "", "set stdout=1, stderr=1 or both")
    tail = request.text("tail")
    return LogsOptions(
        follow=request.flag("follow") and not 0 < until_ns < time.time_ns(),
        since_unix_ms=since_ns // 10**6,
        until_unix_ms=until_ns // 10**6 + 1 if until_ns else 0,
        tail_lines=min(int(tail), 2**63 - 1) if is_decimal(tail) else -1,
        stdout=request.flag("stdout"),
        stderr=request.flag("stderr"),
    )


ROUTES: Final = (
    ApiRoute("GET", "/containers/{id}/logs", container_logs, UserRole.READ),
    ApiRoute("GET", "/tasks/{id}/logs", task_logs, UserRole.READ, managers_only=True),
    ApiRoute("GET", "/services/{id}/logs", service_logs, UserRole.READ, managers_only=True),
)
