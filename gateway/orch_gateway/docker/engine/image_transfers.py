"""The endpoints that move images to and from this node: pull, push, load, save and import.

This module also checks registry logins, and looks up images in their registries.
"""

import asyncio
import re
from collections.abc import AsyncGenerator, Callable, Coroutine
from contextlib import aclosing, suppress
from functools import partial
from typing import Any, Final

from aiohttp import web

from orch import (
    FailedPrecondition,
    InvalidArgument,
    NotFound,
    OrchError,
    TransferProgress,
    Unauthenticated,
    Unimplemented,
    UserRole,
)
from orch_docker.documents import Json, omit_empty
from orch_docker.images import NO_MANIFEST_DIGEST, tags_of
from orch_gateway.docker.buildx.clients import buildx_client
from orch_gateway.docker.engine.images import find_image, node_images, with_tag
from orch_gateway.docker.registry_auth import header_login, parse_login, registry_at
from orch_gateway.docker.routing import ApiRequest, ApiRoute
from orch_gateway.docker.streams import stream_bytes, stream_json
from orch_model.access.image_scope import repository_of
from orch_proto import defaults
from orch_proto import node_pb2 as calls

_PHASES: Final = {
    calls.Progress.PHASE_PULLING: "Downloading",
    calls.Progress.PHASE_UNPACKING: "Extracting",
    calls.Progress.PHASE_COMPRESSING: "Preparing",
    calls.Progress.PHASE_PUSHING: "Pushing",
}
_NO_MANIFEST: Final[Json] = {
    "Descriptor": {"mediaType": "application/octet-stream", "digest": NO_MANIFEST_DIGEST, "size": 0},
    "Platforms": [],
}
#: The backlog of progress reports at which byte counts are dropped for a slow client. Text messages are never dropped,
#: since there are only a few per layer.
_PENDING_REPORTS: Final = 256
#: Splits a layer's status line into ID and status, so that clients can redraw each layer's line in place. Nodes report
#: the status only as text, in the form that Docker prints. The result is used only for display.
_LAYER_LINE: Final = re.compile(r"(?P<id>[0-9a-f]{12}): (?P<status>[A-Z].*)")


async def check_login(request: ApiRequest) -> web.Response:
    """Serves ``docker login``: checks the credentials with their registry.

    Only the client stores the credentials. The cluster does not.
    """
    auth = await request.document()
    host = registry_at(auth.text("serveraddress"))
    login = parse_login(auth, host)
    if login is None:
        raise Unauthenticated(f"cannot log in to {host}", "the user name or password is empty")
    await request.backend.client.registries.check(login, node=await request.backend.node_id())
    return web.json_response({"IdentityToken": "", "Status": "Login Succeeded"})


async def inspect_distribution(request: ApiRequest) -> web.Response:
    """Looks up an image's digest and platforms in its registry.

    Clients use the digest to pin a service's image. An image that exists only in the cluster gets a placeholder digest.
    """
    name = request.reference
    node_id = await request.backend.node_id()
    # Do not ask Docker Hub about a local image such as web:1, or an official image of that name would replace it.
    if "/" not in repository_of(name) and await _is_local_only(request, name, node_id):
        return web.json_response(_NO_MANIFEST)
    login = header_login(request, name)
    try:
        found = await request.backend.client.images.resolve(name, login=login, node=node_id)
    except OrchError:
        if await _is_local_only(request, name):
            return web.json_response(_NO_MANIFEST)
        raise
    manifest = found.manifest
    descriptor = {"mediaType": manifest.media_type, "digest": manifest.digest, "size": manifest.size_bytes}
    platforms = [
        {"architecture": each.architecture, "os": each.os, "variant": each.variant} for each in found.platforms
    ]
    return web.json_response({"Descriptor": descriptor, "Platforms": list(map(omit_empty, platforms))})


async def _is_local_only(request: ApiRequest, name: str, node_id: str = "") -> bool:
    """Returns whether an image was built or loaded locally, and never pulled from or pushed to its registry.

    It looks on the node `node_id`, or on all nodes if that is empty.
    """
    with suppress(OrchError):
        found = await request.backend.client.images.inspect(name, node=node_id)
        references = (reference for each in found for reference in each.image.references)
        return not any(reference.startswith(f"{repository_of(name)}@") for reference in references)
    return False


async def create_image(request: ApiRequest) -> web.StreamResponse:
    """Serves ``docker pull``, or ``docker import`` with a root file system in the request's body."""
    if name := request.text("fromImage"):
        return await stream_json(request, _pull(request, with_tag(name, request.text("tag"))))
    if not request.text("fromSrc"):
        raise InvalidArgument("cannot create an image", "fromImage and fromSrc are both missing")
    if request.text("fromSrc") != "-":
        raise Unimplemented("cannot import from a URL", "", "use curl URL | docker import - NAME")
    if request.text("message"):
        raise Unimplemented("cannot import with a message", "", "use --change 'LABEL comment=TEXT'")
    return await stream_json(request, _import(request))


async def _import(request: ApiRequest) -> AsyncGenerator[Json]:
    image = await request.backend.client.images.import_archive(
        request.http.content.iter_chunked(defaults.RELAY_CHUNK_BYTES),
        with_tag(request.text("repo"), request.text("tag")),
        changes=request.http.query.getall("changes", []),
        platform=request.text("platform"),
        node=await request.backend.node_id(),
    )
    yield {"status": image.id}


async def _pull(request: ApiRequest, name: str) -> AsyncGenerator[Json]:
    login = header_login(request, name)
    node_id = await request.backend.node_id()
    pull = partial(
        request.backend.client.images.pull, name, login=login, platform=request.text("platform"), node=node_id
    )
    async with aclosing(_progress(pull)) as messages:
        # The first message is produced before the registry answers. Hold it back until the second arrives, so that a
        # missing image can still be a 404.
        for message in (await anext(messages), await anext(messages)):
            yield message
        async for message in messages:
            yield message
    if _is_repository(name):
        yield {"status": "Warning: only the tag latest was pulled; pull other tags by name"}


async def push_image(request: ApiRequest) -> web.StreamResponse:
    """Pushes one tag of an image from this node to its registry, or all tags if none is given."""
    reference = with_tag(request.reference, request.text("tag"))
    if await _is_repeated_by_buildx(request, reference):
        return web.json_response({"status": f"the build has pushed {reference} already"})
    names = await _local_names(request, reference)
    images = request.backend.client.images
    node_id = await request.backend.node_id()

    async def push_all() -> AsyncGenerator[Json]:
        for name in names:
            push = partial(images.push, name, login=header_login(request, name), node=node_id)
            async with aclosing(_progress(push, name.rpartition(":")[2])) as messages:
                async for message in messages:
                    yield message

    return await stream_json(request, push_all())


async def _is_repeated_by_buildx(request: ApiRequest, reference: str) -> bool:
    """Returns whether a push request comes from an old buildx whose build has already pushed the image.

    If an image on this node has been tagged with that name since the build, the push is a real one.
    """
    pushed_at_ms = 0 if _is_repository(reference) else buildx_client(request).take_repeat("push", reference)
    if not pushed_at_ms:
        return False
    try:
        found = await find_image(request.backend, reference)
    except NotFound:
        return True
    return found.image.tagged_at_unix_ms < pushed_at_ms


async def _progress(
    transfer: Callable[..., Coroutine[Any, Any, calls.ManifestDescriptor | None]], tag: str = ""
) -> AsyncGenerator[Json]:
    """Runs a pull or a push, and yields its progress as Docker's JSON messages.

    `tag` is the tag that is being pushed, which the last message of a push names.
    """
    reports: asyncio.Queue[TransferProgress] = asyncio.Queue()

    def report(progress: TransferProgress) -> None:
        if progress.counts is None or reports.qsize() < _PENDING_REPORTS:
            reports.put_nowait(progress)

    running = asyncio.create_task(transfer(on_progress=report))
    running.add_done_callback(lambda _: reports.shutdown())
    try:
        with suppress(asyncio.QueueShutDown):
            while True:
                yield _progress_message(await reports.get())
        if pushed := running.result():
            yield {"progressDetail": {}, "aux": {"Tag": tag, "Digest": pushed.digest, "Size": pushed.size_bytes}}
    finally:
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)


def _progress_message(progress: TransferProgress) -> Json:
    if counts := progress.counts:
        return {
            "id": counts.layer or "total",
            "status": _PHASES.get(counts.phase, "Waiting"),
            "progressDetail": {"current": counts.done_bytes, "total": counts.total_bytes},
        }
    layer = _LAYER_LINE.fullmatch(progress.message)
    return {**layer.groupdict(), "progressDetail": {}} if layer else {"status": progress.message}


async def load_images(request: ApiRequest) -> web.StreamResponse:
    """Serves ``docker load``: loads the images from the archive in the request's body onto this node.

    The response is chunked, because docker-py otherwise expects a single JSON object.
    """
    return await stream_json(request, _load(request))


async def _load(request: ApiRequest) -> AsyncGenerator[Json | None]:
    lines: list[str] = []
    archive = request.http.content.iter_chunked(defaults.RELAY_CHUNK_BYTES)
    try:
        images = await request.backend.client.images.load(archive, node=await request.backend.node_id())
    except FailedPrecondition:
        yield None  # Send the headers first, because SDKs expect the error about a bad archive inside the stream.
        raise
    for image in images:
        lines += [f"Loaded image: {tag}\n" for tag in tags_of(image)] or [f"Loaded image ID: {image.id}\n"]
    for line in dict.fromkeys(lines):
        yield {"stream": line}


async def save_images(request: ApiRequest) -> web.StreamResponse:
    """Serves ``docker save``: sends the requested images of this node as a tar archive."""
    requested = [request.reference] if "id" in request.http.match_info else request.http.query.getall("names", [])
    if not requested:
        raise InvalidArgument("cannot save images", "the parameter names is missing")
    names = [name for each in requested for name in await _local_names(request, each)]
    archive = request.backend.client.images.save(*names, node=await request.backend.node_id())
    return await stream_bytes(request, archive, "application/x-tar")


async def _local_names(request: ApiRequest, name: str) -> list[str]:
    """Expands an image name without a tag into all of this node's tags in that repository.

    Any other name is returned alone.

    Raises:
        NotFound: this node has no such image.
    """
    if _is_repository(name):
        tags = (tag for image in await node_images(request.backend) for tag in tags_of(image))
        if found := sorted(tag for tag in tags if repository_of(tag) == repository_of(name)):
            return found
    await find_image(request.backend, name)
    return [name]


def _is_repository(name: str) -> bool:
    return ":" not in name.rpartition("/")[2]


ROUTES: Final = (
    ApiRoute("POST", "/auth", check_login, UserRole.DEPLOY),
    ApiRoute("GET", "/distribution/{id:.+}/json", inspect_distribution, UserRole.DEPLOY),
    ApiRoute("POST", "/images/create", create_image, UserRole.DEPLOY),
    ApiRoute("POST", "/images/load", load_images, UserRole.DEPLOY),
    ApiRoute("POST", "/images/{id:.+}/push", push_image, UserRole.DEPLOY),
    ApiRoute("GET", "/images/get", save_images, UserRole.DEPLOY),
    ApiRoute("GET", "/images/{id:.+}/get", save_images, UserRole.DEPLOY),
)
