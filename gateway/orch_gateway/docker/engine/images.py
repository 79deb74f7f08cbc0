"""Lists, inspects, tags and removes this node's images."""

from __future__ import annotations

import json
from functools import partial
from typing import Final

from aiohttp import web

from orch import FailedPrecondition, NotFound, UserRole
from orch_docker.documents import Json
from orch_docker.filters import filter_keys
from orch_docker.images import history_documents, image_document, image_summary_document, tags_of
from orch_docker.list_filters import IMAGE_FILTERS, PRUNE_FILTERS, select_images, with_references
from orch_gateway.backend import Backend
from orch_gateway.docker.buildx.clients import buildx_client
from orch_gateway.docker.errors import ApiError
from orch_gateway.docker.routing import ApiRequest, ApiRoute
from orch_model.access.image_scope import repository_of
from orch_proto import node_pb2 as calls

_BUILD_CACHE_FILTERS: Final = PRUNE_FILTERS | filter_keys(
    "unused-for", "id", "parent", "type", "description", "inuse", "shared", "private"
)


async def node_images(backend: Backend) -> list[calls.ImageSummary]:
    """Returns this node's images, newest first."""
    images = await backend.client.images.list(node=await backend.node_id())
    return sorted(images, key=lambda image: -image.created_at_unix_ms)


async def find_image(backend: Backend, reference: str) -> calls.ImageInspectResult:
    """Returns one of this node's images.

    Raises:
        NotFound: There is none. docker-py recognises the message.
    """
    node_id = await backend.node_id()
    try:
        return (await backend.client.images.inspect(reference, node=node_id))[0]
    except NotFound as error:
        raise NotFound(f"No such image: {reference}") from error


def with_tag(name: str, tag: str) -> str:
    """Applies a ``tag`` parameter, which may be empty or a digest, to an image name."""
    if not tag:
        return name
    separator = "@" if ":" in tag else ":"
    return f"{repository_of(name)}{separator}{tag}"


async def list_images(request: ApiRequest) -> web.Response:
    """Lists the images. A reference filter also hides their other names."""
    filters = request.filters(IMAGE_FILTERS)
    images = await select_images(filters, await node_images(request.backend), partial(find_image, request.backend))
    if not filters.values("reference"):
        images = with_references(images, request.text("filter").split())
    shared_size = request.flag("shared-size")
    return web.json_response(
        [image_summary_document(image, request.version, shared_size=shared_size) for image in images]
    )


async def inspect_image(request: ApiRequest) -> web.Response:
    """Describes an image."""
    try:
        found = await find_image(request.backend, request.reference)
    except NotFound:
        if not buildx_client(request).take_repeat("inspect", request.reference):
            raise
        return web.json_response({"RepoTags": [request.reference], "RepoDigests": []})
    return web.json_response(image_document(found, request.version))


async def image_history(request: ApiRequest) -> web.Response:
    """Lists the steps that made an image."""
    found = await find_image(request.backend, request.reference)
    steps = history_documents(json.loads(found.config_json), found.layer_bytes)
    if steps:
        steps[0] |= {"Id": found.image.id, "Tags": tags_of(found.image)}
    return web.json_response(steps)


async def tag_image(request: ApiRequest) -> web.Response:
    """Gives an image another name."""
    image = (await find_image(request.backend, request.reference)).image
    target = with_tag(request.text("repo"), request.text("tag"))
    await request.backend.client.images.tag(image.id, target, node=image.node_id)
    return web.Response(status=201)


async def remove_image(request: ApiRequest) -> web.Response:
    """Removes a name, and the image with its last name."""
    node_id = (await find_image(request.backend, request.reference)).image.node_id
    images = request.backend.client.images
    try:
        (removed,) = await images.remove(request.reference, force=request.flag("force"), node=node_id)
    except FailedPrecondition as error:
        raise ApiError(409, f"conflict: {error}") from error
    return web.json_response(_removals(removed.value))


async def prune_images(request: ApiRequest) -> web.Response:
    """Removes the images that no task or service needs. A team owns none of those."""
    filters = request.filters(PRUNE_FILTERS, "dangling")
    if request.backend.principal.team:  # a denial would fail `docker system prune`
        return web.json_response({"ImagesDeleted": None, "SpaceReclaimed": 0})
    pruned = await request.backend.client.images.prune(
        tagged=filters.flag("dangling") is False, only=filters.prune_filter(), node=await request.backend.node_id()
    )
    return web.json_response({"ImagesDeleted": _removals(pruned) or None, "SpaceReclaimed": pruned.freed_bytes})


def _removals(result: calls.ImageRemoveResult | calls.ImagePruneResult) -> list[Json]:
    return [*({"Untagged": name} for name in result.untagged), *({"Deleted": each} for each in result.deleted)]


async def prune_build_cache(request: ApiRequest) -> web.Response:
    """Clears the build cache. It cannot be pruned in part, so a request for that removes nothing."""
    freed_bytes = 0
    # An error would fail `docker system prune --filter`, after it has removed everything else.
    is_partial = request.filters(_BUILD_CACHE_FILTERS) or request.integer("keep-storage", 0)
    if not is_partial and not request.backend.principal.team:
        node_id = await request.backend.node_id()
        freed_bytes = (await request.backend.client.images.prune_build_cache(node=node_id)).freed_bytes
    return web.json_response({"CachesDeleted": None, "SpaceReclaimed": freed_bytes})


ROUTES: Final = (
    ApiRoute("GET", "/images/json", list_images, UserRole.READ),
    ApiRoute("GET", "/images/{id:.+}/json", inspect_image, UserRole.READ),
    ApiRoute("GET", "/images/{id:.+}/history", image_history, UserRole.READ),
    ApiRoute("POST", "/images/{id:.+}/tag", tag_image, UserRole.DEPLOY),
    ApiRoute("DELETE", "/images/{id:.+}", remove_image, UserRole.DEPLOY),
    ApiRoute("POST", "/images/prune", prune_images, UserRole.DEPLOY),
    ApiRoute("POST", "/build/prune", prune_build_cache, UserRole.DEPLOY),
)
