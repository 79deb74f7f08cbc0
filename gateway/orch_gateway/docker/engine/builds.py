"""``POST /build``: runs Docker's classic build on this node's builder.

buildx does not use this endpoint. See the `buildx` package.
"""

import asyncio
import json
from collections import deque
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from typing import Final, override

from aiohttp import web

from orch import BuildEvent, BuildResult, BuildSource, InvalidArgument, OrchError, Unimplemented, UserRole
from orch_docker.documents import Document, Json
from orch_gateway.docker.registry_auth import build_logins
from orch_gateway.docker.routing import ApiRequest, ApiRoute
from orch_gateway.docker.streams import stream_json
from orch_model.access.image_scope import tagged_name
from orch_model.builds.events import BuildEventKind
from orch_model.builds.spec import Build
from orch_proto import defaults
from orch_proto.node_pb2 import RegistryLogin

_LINES: Final = {
    BuildEventKind.STARTED: "{}\n",
    BuildEventKind.CACHED: " ---> Using cache\n",
    BuildEventKind.OUTPUT: "{}\n",
    BuildEventKind.ERROR_OUTPUT: "\x1b[91m{}\n\x1b[0m",  # red
    BuildEventKind.NOTE: "{}\n",
    BuildEventKind.WARNING: "[Warning] {}\n",
}
_IGNORED: Final = "memory memswap cpushares cpusetcpus cpusetmems cpuperiod cpuquota cgroupparent"
#: How many of its last lines a quiet build shows if it fails.
_QUIET_LINES: Final = 100


async def build_image(request: ApiRequest) -> web.StreamResponse:
    """Builds an image from the archive in the body, or from the URL in ``remote``."""
    if request.text("version") == "2" or _json(request, "outputs").children("outputs"):
        advice = "use the classic build (version=1, or DOCKER_BUILDKIT=0), or docker buildx build"
        raise Unimplemented("cannot build with version=2 or outputs", "orch does not run BuildKit", advice)
    if request.flag("squash"):
        raise Unimplemented("cannot squash the image's layers", "", "use a multi-stage build")
    if request.text("isolation") not in ("", "default") or "securityopt" in request.http.query:
        raise InvalidArgument("cannot build with isolation or securityopt", "they are for Windows", "leave them out")
    return await stream_json(request, _messages(request, _read_build(request)))


def _read_build(request: ApiRequest) -> Build:
    query = request.http.query
    arguments = _json(request, "buildargs")
    hosts = (host.partition("=" if "=" in host else ":") for host in query.getall("extrahosts", []))
    return Build(
        request.text("remote"),
        classic=True,
        tags=[tag for tag in query.getall("t", []) if tag],
        dockerfile=request.text("dockerfile"),
        # A null value leaves the argument's default in place.
        build_args={
            name: value
            for name, value in arguments.mapping("buildargs").items()
            if arguments.child("buildargs").raw.get(name) is not None
        },
        labels=_json(request, "labels").mapping("labels"),
        target=request.text("target"),
        network="" if request.text("networkmode") == "bridge" else request.text("networkmode"),
        platforms=[request.text("platform")] if request.text("platform") else [],
        no_cache=request.flag("nocache"),
        cache_from=_json(request, "cachefrom").texts("cachefrom"),
        pull=request.flag("pull"),
        hosts={name: address.strip("[]") for name, _, address in hosts},
        shm_bytes=request.integer("shmsize", 0),
        ulimits={
            each.text("Name"): [each.integer("Soft", -1), each.integer("Hard", -1)]
            for each in _json(request, "ulimits").children("ulimits")
        },
    )


def _json(request: ApiRequest, name: str) -> Document:
    """Parses the JSON in the query parameter `name`, and returns a `Document` with it as the only field."""
    try:
        return Document({name: json.loads(request.text(name) or "null")})
    except (ValueError, RecursionError) as error:
        raise InvalidArgument(f"invalid {name}", "it is not valid JSON") from error


class _RequestSource(BuildSource):
    """Supplies a classic build with the context archive and registry logins from its HTTP request.

    The archive is passed on unread: only the builder looks into it.
    """

    def __init__(self, request: ApiRequest) -> None:
        self._body = request.http.content
        self._logins = {login.registry: login for login in build_logins(request)}
        self.has_credentials = bool(self._logins)

    @override
    async def archive(self) -> AsyncGenerator[bytes]:
        async for chunk in self._body.iter_chunked(defaults.RELAY_CHUNK_BYTES):
            yield chunk

    @override
    async def login(self, registry: str) -> RegistryLogin | None:
        return self._logins.get(registry)


async def _events(request: ApiRequest, build: Build) -> AsyncGenerator[BuildEvent | BuildResult]:
    """Runs a build on this node, and yields its events and then its result. Closing stops the build."""
    events: asyncio.Queue[BuildEvent] = asyncio.Queue(1)

    async def run() -> BuildResult:
        backend = request.backend
        try:
            source, node_id = _RequestSource(request), await backend.node_id()
            return await backend.client.images.build(build, source=source, node=node_id, on_event=events.put)
        finally:
            events.shutdown()

    building = asyncio.create_task(run())
    try:
        with suppress(asyncio.QueueShutDown):
            while True:
                yield await events.get()
        yield await building
    finally:
        building.cancel()
        await asyncio.gather(building, return_exceptions=True)


async def _messages(request: ApiRequest, build: Build) -> AsyncGenerator[Json | None]:
    """Runs a build, and yields its progress as the JSON messages that Docker's clients expect.

    Nothing is yielded before the first event, so an earlier failure still determines the response's HTTP status.
    """
    is_quiet = request.flag("q")
    ignored = [name for name in _IGNORED.split() if request.flag(name)]
    warnings = [f"[Warning] the option {name} has no effect on orch's builder\n" for name in ignored]
    buffered = deque(warnings, _QUIET_LINES)
    has_started = False
    try:
        async with aclosing(_events(request, build)) as events:
            async for event in events:
                if isinstance(event, BuildResult):
                    image_id = event.image_id
                elif event.kind in _LINES:
                    has_started = True
                    buffered.append(_LINES[event.kind].format(event.text))
                    yield None  # sends the headers, even for a quiet build
                    while buffered and not is_quiet:
                        yield {"stream": buffered.popleft()}
    except OrchError:
        # Before the first event, a line would send the headers, and the error could no longer set the status.
        if has_started:
            for line in buffered:
                yield {"stream": line}
        raise
    if is_quiet:
        yield {"stream": f"{image_id}\n"}
        return
    yield {"aux": {"ID": image_id}}
    yield {"stream": f"Successfully built {image_id.removeprefix('sha256:')[:12]}\n"}
    for tag in dict.fromkeys(map(tagged_name, build.tags)):
        yield {"stream": f"Successfully tagged {tag}\n"}


ROUTES: Final = (ApiRoute("POST", "/build", build_image, UserRole.DEPLOY),)
