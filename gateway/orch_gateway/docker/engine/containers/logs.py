"""Streams the logs of containers, tasks and services."""

from collections.abc import AsyncGenerator
from contextlib import aclosing
from dataclasses import dataclass
from typing import Final

from aiohttp import web

from orch import InvalidArgument, OrchError, Unavailable, UserRole
from orch_docker.documents import timestamp
from orch_gateway.docker.engine.containers.lookup import find_container
from orch_gateway.docker.routing import ApiRequest, ApiRoute
from orch_gateway.docker.streams import FrameKind, frame, output_type, stream_bytes
from orch_gateway.docker.swarm.logged_tasks import LOGGED_TASKS
from orch_model.services.modes import is_standalone
from orch_proto.node_pb2 import LOG_NOTICE_EXPIRED, LOG_NOTICE_UNSEARCHED, LogLine
from orch_proto.types_pb2 import TASK_STATE_RUNNING
from orch_support.text import is_decimal


@dataclass(frozen=True, slots=True)
class LogFormat:
    """The format in which a client has asked for log lines, with methods that encode them."""

    tty: bool
    timestamps: bool = False
    details: bool = False
    #: The service's ID, for the ``details`` prefix of each line. It is empty for a container's log, which has none.
    service_id: str = ""

    def encode(self, line: LogLine) -> bytes:
        """Encodes a log line, with the requested prefixes, as one frame of Docker's output stream."""
        prefix = f"{timestamp(line.timestamp_unix_ns)} " if self.timestamps else ""
        if self.details:
            ids = {"node": line.node_id, "service": self.service_id, "task": line.task_id} if self.service_id else {}
            prefix += ",".join(f"com.docker.swarm.{kind}.id={value}" for kind, value in ids.items()) + " "
        text = b"orch: " + line.line + b"\n" if line.stream == "orch" else line.line
        kind = FrameKind.STDOUT if line.stream == "stdout" else FrameKind.STDERR
        return frame(kind, prefix.encode() + text, tty=self.tty)

    def encode_error(self, error: OrchError) -> bytes:
        """Encodes an error as the last frame of a log stream that has failed."""
        return frame(FrameKind.ERROR, f"{error}\n".encode(), tty=self.tty)


async def container_logs(request: ApiRequest) -> web.StreamResponse:
    """Streams the log of a container."""
    task = await find_container(request.backend, request.reference)
    # As in Docker, following the log of a stopped container does not wait for its next start.
    may_follow = not is_standalone(task) or task.desired_state >= TASK_STATE_RUNNING
    return await _respond(request, task.id, "", tty=task.spec.container.tty, may_follow=may_follow)


async def task_logs(request: ApiRequest) -> web.StreamResponse:
    """Streams the log of a task on any node."""
    task = await request.backend.client.tasks.get(request.reference)
    return await _respond(request, task.id, task.service_id, tty=task.spec.container.tty)


async def service_logs(request: ApiRequest) -> web.StreamResponse:
    """Streams the logs of all tasks of a service. With ``follow``, tasks that start later are included."""
    service = await request.backend.client.services.get(request.reference)
    return await _respond(request, service.id, service.id, tty=service.spec.task.container.tty)


async def _respond(
    request: ApiRequest, target: str, service_id: str, *, tty: bool, may_follow: bool = True
) -> web.StreamResponse:
    form = LogFormat(tty, request.flag("timestamps"), request.flag("details"), service_id)
    chunks = _chunks(request, target, form, follow=may_follow and request.flag("follow"))
    return await stream_bytes(request, chunks, output_type(request, tty=tty), encode_error=form.encode_error)


async def _chunks(request: ApiRequest, target: str, form: LogFormat, *, follow: bool) -> AsyncGenerator[bytes]:
    since_ns, until_ns = request.time_ns("since"), request.time_ns("until")
    if not (request.flag("stdout") or request.flag("stderr")):
        raise InvalidArgument("no stream is selected", "", "set stdout=1, stderr=1 or both")
    yield b""  # sends the headers
    tail = request.text("tail")
    problems = {}
    batches = request.backend.client.tasks.log_batches(
        target,
        follow=follow,
        tail=min(int(tail), 2**63 - 1) if is_decimal(tail) else None,
        since_unix_ms=since_ns // 10**6,
        until_unix_ms=until_ns // 10**6 + 1 if until_ns else 0,
        stdout=request.flag("stdout"),
        stderr=request.flag("stderr"),
        reconnect=request.backend.is_manager,  # without a manager, there is no leader to reconnect to
    )
    async with aclosing(batches):
        async for lines in batches:
            # A line without a task reports an unreachable node, and the docker command would reject it. Like Swarm,
            # report such nodes in an error at the end.
            for line in lines:
                if line.notice in (LOG_NOTICE_EXPIRED, LOG_NOTICE_UNSEARCHED):
                    continue  # Docker does not report lines that are gone as an error either.
                if not line.task_id:
                    problems[line.node_id] = line.line.decode(errors="replace")
                elif problems and follow:
                    problems.pop(line.node_id, None)  # the node is reachable again
            # orch filters by milliseconds, but Docker's `since` and `until` are in nanoseconds, so filter again.
            selected = [line for line in lines if line.task_id and line.timestamp_unix_ns >= since_ns]
            if until_ns:
                selected = [line for line in selected if line.timestamp_unix_ns <= until_ns]
            if form.details and form.service_id:
                request.http.app[LOGGED_TASKS].note(request.backend.principal, form.service_id, selected)
            yield b"".join(map(form.encode, selected))
    if problems:
        raise Unavailable("incomplete log stream", "; ".join(problems.values()))


ROUTES: Final = (
    ApiRoute("GET", "/containers/{id}/logs", container_logs, UserRole.READ),
    ApiRoute("GET", "/tasks/{id}/logs", task_logs, UserRole.READ, managers_only=True),
    ApiRoute("GET", "/services/{id}/logs", service_logs, UserRole.READ, managers_only=True),
)
