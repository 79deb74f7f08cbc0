"""The endpoints for a container's files: ``docker cp``, ``diff``, ``export`` and ``commit``.

All of them need the deploy role, even to read, because a container's files can contain secrets.
"""

import asyncio
import base64
import json
import stat
from collections.abc import AsyncGenerator
from typing import Final

from aiohttp import web

from orch import Cancelled, InvalidArgument, UserRole
from orch_docker.container_state import is_running
from orch_docker.documents import timestamp_ms
from orch_gateway.docker.engine.containers.lookup import find_container
from orch_gateway.docker.engine.images import with_tag
from orch_gateway.docker.errors import ApiError
from orch_gateway.docker.routing import ApiRequest, ApiRoute
from orch_gateway.docker.streams import stream_bytes
from orch_model.services.modes import is_standalone
from orch_model.templates.placeholders import task_name
from orch_proto import defaults
from orch_proto.objects_pb2 import Task
from orch_support.text import base_name

_CHUNK_BYTES: Final = 128 * 1024
#: Maps Unix file types to the bits of Go's ``fs.FileMode``.
_GO_TYPES: Final = {
    stat.S_IFDIR: 1 << 31,
    stat.S_IFLNK: 1 << 27,
    stat.S_IFBLK: 1 << 26,
    stat.S_IFCHR: 1 << 26 | 1 << 21,
    stat.S_IFIFO: 1 << 25,
    stat.S_IFSOCK: 1 << 24,
}
_GO_FLAGS: Final = {stat.S_ISUID: 1 << 23, stat.S_ISGID: 1 << 22, stat.S_ISVTX: 1 << 20}


async def stat_path(request: ApiRequest) -> web.Response:
    """Responds with the name, size and mode of a path in a container, encoded in a response header."""
    return web.Response(headers=await _stat_header(request, await _container(request)))


async def get_archive(request: ApiRequest) -> web.StreamResponse:
    """Sends a file or directory of a container as a tar archive, for ``docker cp``."""
    task = await _container(request)
    path = _path(request)
    chunks = request.backend.client.tasks.copy_from(task.id, path, contents_only=path.endswith("/."))
    return await stream_bytes(request, chunks, "application/x-tar", headers=await _stat_header(request, task))


async def put_archive(request: ApiRequest) -> web.Response:
    """Extracts the tar archive in the request's body into a directory of a container.

    As in Docker, the files keep the owners that the archive gives them.
    """
    task = await _container(request)
    await request.backend.client.tasks.copy_to(task.id, _path(request), _body(request), keep_owners=True)
    return web.Response()


async def _body(request: ApiRequest) -> AsyncGenerator[bytes]:
    timeout_s = defaults.GATEWAY_READ_TIMEOUT_MS / 1000
    try:
        while True:
            async with asyncio.timeout(timeout_s):
                data = await request.http.content.read(_CHUNK_BYTES)
            if not data:
                break
            yield data
    except (OSError, web.RequestPayloadError) as error:
        raise Cancelled("cannot copy to the container", "the archive did not arrive in full") from error


async def list_changes(request: ApiRequest) -> web.Response:
    """Lists the paths in a container that differ from its image, for ``docker diff``."""
    task = await _container(request)
    changes = await request.backend.client.tasks.changes(task.id)
    return web.json_response([{"Path": change.path, "Kind": change.kind} for change in changes])


async def export_container(request: ApiRequest) -> web.StreamResponse:
    """Sends a container's root file system as a tar archive, for ``docker export``."""
    task = await _container(request)
    return await stream_bytes(request, request.backend.client.tasks.export(task.id), "application/x-tar")


async def commit_container(request: ApiRequest) -> web.Response:
    """Creates an image from a container."""
    task = await _container(request, request.text("container"))
    name = request.text("repo")
    image = await request.backend.client.tasks.commit(
        task.id,
        with_tag(name, request.text("tag")) if name else "",
        changes=[line for change in request.http.query.getall("changes", []) for line in change.splitlines()],
        author=request.text("author"),
        message=request.text("comment"),
        pause=request.flag("pause", default=True),
        config=(await request.document()).raw,
    )
    return web.json_response({"Id": image.id}, status=201)


async def _container(request: ApiRequest, reference: str | None = None) -> Task:
    task = await find_container(request.backend, request.reference if reference is None else reference)
    if not (is_standalone(task) or is_running(task)):
        raise ApiError(409, f"container {task_name(task)} is not running, and a service's task keeps no files")
    return task


def _path(request: ApiRequest) -> str:
    path = request.text("path")
    if not path or "\0" in path:
        raise InvalidArgument("invalid path", "it is empty or contains a null character")
    return "/" + path.lstrip("/")


async def _stat_header(request: ApiRequest, task: Task) -> dict[str, str]:
    path = _path(request)
    found = await request.backend.client.tasks.stat_path(task.id, path)
    flags = sum(bit for flag, bit in _GO_FLAGS.items() if found.mode & flag)
    document = {
        "name": base_name(path),
        "size": found.size_bytes,
        "mode": _GO_TYPES.get(stat.S_IFMT(found.mode), 0) | flags | found.mode & 0o777,
        "mtime": timestamp_ms(found.modified_at_unix_ms),
        "linkTarget": found.link_target,
    }
    return {"X-Docker-Container-Path-Stat": base64.b64encode(json.dumps(document).encode()).decode()}


ROUTES: Final = (
    ApiRoute("HEAD", "/containers/{id}/archive", stat_path, UserRole.DEPLOY),
    ApiRoute("GET", "/containers/{id}/archive", get_archive, UserRole.DEPLOY),
    ApiRoute("PUT", "/containers/{id}/archive", put_archive, UserRole.DEPLOY),
    ApiRoute("GET", "/containers/{id}/changes", list_changes, UserRole.DEPLOY),
    ApiRoute("GET", "/containers/{id}/export", export_container, UserRole.DEPLOY),
    ApiRoute("POST", "/commit", commit_container, UserRole.DEPLOY),
)
