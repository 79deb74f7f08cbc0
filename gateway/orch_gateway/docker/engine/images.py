"""Lists, inspects, tags and removes this node's images."""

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
    """Returns the details of an image on this node, by name or ID.

    Raises:
        NotFound: this node has no such image. The message is Docker's, which docker-py recognises.
    """
    node_id = await backend.node_id()
    try:
        return (await backend.client.images.inspect(reference, node=node_id))[0]
    except NotFound as error:
        raise NotFound(f"No such image: {reference}") from error


def with_tag(name: str, tag: str) -> str:
    """Returns an image name with its tag replaced by `tag`, which may be a digest. "" changes nothing."""
    if not tag:
        return name
    separator = "@" if ":" in tag else ":"
    return f"{repository_of(name)}{separator}{tag}"


async def list_images(request: ApiRequest) -> web.Response:
    """Lists this node's images. With a ``reference`` filter, only the matching names of each are shown."""
    filters = request.filters(IMAGE_FILTERS)
    images = await select_images(filters, await node_images(request.backend), partial(find_image, request.backend))
    if not filters.values("reference"):
        images = with_references(images, request.text("filter").split())
    shared_size = request.flag("shared-size")
    return web.json_response(
        [image_summary_document(image, request.version, shared_size=shared_size) for image in images]
    )


async def inspect_image(request: ApiRequest) -> web.Response:
    """Responds with the details of an image on this node.

    An old buildx inspects an image that its build has only pushed to a registry. It gets a stub instead of a 404.
    """
    try:
        found = await find_image(request.backend, request.reference)
    except NotFound:
        if not buildx_client(request).take_repeat("inspect", request.reference):
            raise
        return web.json_response({"RepoTags": [request.reference], "RepoDigests": []})
    return web.json_response(image_document(found, request.version))


async def image_history(request: ApiRequest) -> web.Response:
    """Responds with the build steps of an image, for ``docker history``."""
    found = await find_image(request.backend, request.reference)
    steps = history_documents(json.loads(found.config_json), found.layer_bytes)
    if steps:
        steps[0] |= {"Id": found.image.id, "Tags": tags_of(found.image)}
    return web.json_response(steps)


async def tag_image(request: ApiRequest) -> web.Response:
    """Adds a tag to an image on this node."""
    image = (await find_image(request.backend, request.reference)).image
    target = with_tag(request.text("repo"), request.text("tag"))
    await request.backend.client.images.tag(image.id, target, node=image.node_id)
    return web.Response(status=201)


async def remove_image(request: ApiRequest) -> web.Response:
    """Serves ``docker rmi``: removes a tag on this node, and deletes the image if that was its last tag."""
    node_id = (await find_image(request.backend, request.reference)).image.node_id
    images = request.backend.client.images
    try:
        (removed,) = await images.remove(request.reference, force=request.flag("force"), node=node_id)
    except FailedPrecondition as error:
        raise ApiError(409, f"conflict: {error}") from error
    return web.json_response(_removals(removed.value))


async def prune_images(request: ApiRequest) -> web.Response:
    """Removes the images on this node that no task or service needs.

    For a team member it removes nothing, because none of those images belongs to a team.
    """
    filters = request.filters(PRUNE_FILTERS, "dangling")
    if request.backend.principal.team:  # a denial would make `docker system prune` fail
        return web.json_response({"ImagesDeleted": None, "SpaceReclaimed": 0})
    pruned = await request.backend.client.images.prune(
        tagged=filters.flag("dangling") is False, only=filters.prune_filter(), node=await request.backend.node_id()
    )
    return web.json_response({"ImagesDeleted": _removals(pruned) or None, "SpaceReclaimed": pruned.freed_bytes})


def _removals(result: calls.ImageRemoveResult | calls.ImagePruneResult) -> list[Json]:
    return [*({"Untagged": name} for name in result.untagged), *({"Deleted": each} for each in result.deleted)]


async def prune_build_cache(request: ApiRequest) -> web.Response:
    """Clears this node's build cache.

    The cache can only be cleared as a whole, so a request with filters or ``keep-storage`` removes nothing. Nor does a
    team member's request.
    """
    freed_bytes = 0
    # A partial prune is not an error, or `docker system prune --filter` would fail after removing everything else.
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
