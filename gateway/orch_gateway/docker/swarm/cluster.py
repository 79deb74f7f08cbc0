"""The ``/swarm`` endpoints: the cluster's settings and this node's membership."""

from typing import Any, Final

from aiohttp import web

from orch import FailedPrecondition, OrchError, OutOfDate, Unavailable, UserRole
from orch_docker.cluster import cluster_document, read_cluster_spec
from orch_docker.documents import Document
from orch_docker.nodes import read_availability
from orch_gateway.docker.errors import ApiError
from orch_gateway.docker.routing import ApiRequest, ApiRoute
from orch_proto.ca_pb2 import JoinTokensResponse
from orch_proto.daemon_pb2 import MEMBERSHIP_STATE_INACTIVE
from orch_proto.specs_pb2 import ClusterSpec

_ALREADY_MEMBER: Final = 'This node is already part of a swarm. Use "docker swarm leave" to leave it first.'


async def inspect_cluster(request: ApiRequest) -> web.Response:
    """Responds with the cluster's settings and join tokens. Only an administrator gets the tokens."""
    backend = request.backend
    document = cluster_document(await backend.client.cluster.get())
    is_admin = backend.principal.role is UserRole.ADMIN
    tokens = await backend.client.cluster.join_tokens() if is_admin else JoinTokensResponse()
    return web.json_response({**document, "JoinTokens": {"Worker": tokens.worker, "Manager": tokens.manager}})


async def update_cluster(request: ApiRequest) -> web.Response:
    """Serves ``docker swarm update``: changes the cluster's settings.

    On request it also turns autolock on or off, and rotates the join tokens, the unlock key or the root CA.
    """
    handle = request.backend.client.cluster
    what = "cannot update the cluster"
    version = request.integer("version")
    document = await request.document()
    cluster = await handle.get()
    if version != cluster.meta.version_index:
        raise OutOfDate(what, "it has changed", "read it again and retry")
    spec = read_cluster_spec(document, cluster.spec)
    encryption = document.child("EncryptionConfig")
    is_locked = cluster.spec.autolock
    toggles_lock = "AutoLockManagers" in encryption and encryption.flag("AutoLockManagers") != is_locked
    rotates_key = not toggles_lock and request.flag("rotateManagerUnlockKey")
    if rotates_key and not is_locked:
        raise FailedPrecondition(
            "cannot rotate the unlock key", "autolock is off", "run docker swarm update --autolock"
        )
    rotates_root = spec.ca.force_rotate != cluster.spec.ca.force_rotate
    if rotates_root and cluster.root_ca.summary.rotating:
        raise FailedPrecondition(what, "a root CA rotation is under way", "check its progress with orch cluster ca")
    await handle.update(cluster, spec)
    worker, manager = request.flag("rotateWorkerToken"), request.flag("rotateManagerToken")
    if worker or manager:
        await handle.join_tokens(rotate_worker=worker, rotate_manager=manager)
    if toggles_lock:
        await handle.set_autolock(enabled=not is_locked)
    if rotates_key:
        await handle.rotate_unlock_key()
    if rotates_root:
        await handle.rotate_root_ca(wait=False)
    return web.Response()


async def unlock_key(request: ApiRequest) -> web.Response:
    """Responds with the key that unlocks the managers, which is empty while autolock is off."""
    return web.json_response({"UnlockKey": await request.backend.client.cluster.unlock_key()})


async def init(request: ApiRequest) -> web.Response:
    """Serves ``docker swarm init``: creates a cluster on this node, and responds with the node's ID.

    On a node that is already in a cluster, ``ForceNewCluster`` makes this manager the only manager.
    """
    backend = request.backend
    document = await request.document()
    spec = read_cluster_spec(document.child("Spec"), ClusterSpec())
    spec.network.address_pools.extend(document.texts("DefaultAddrPool"))
    spec.network.subnet_prefix_length = document.integer("SubnetSize", high=32)
    spec.network.data_path_port = document.integer("DataPathPort", high=65535)
    locks = any(part.flag("AutoLockManagers") for part in (document, document.child("Spec").child("EncryptionConfig")))
    node_id = (await backend.node_info()).node_id
    if not node_id:
        node_id = (await backend.local_daemon.init(spec, **_node_options(document))).node_id
    elif document.flag("ForceNewCluster"):
        await backend.local_daemon.recover()
    else:
        raise Unavailable(_ALREADY_MEMBER)
    backend.note_write()
    if locks:
        await backend.client.cluster.set_autolock(enabled=True)
    return web.json_response(node_id)


async def join(request: ApiRequest) -> web.Response:
    """Joins this node to a cluster, through the first of the given managers that responds."""
    backend = request.backend
    document = await request.document()
    if (await backend.node_info()).node_id:
        raise Unavailable(_ALREADY_MEMBER)
    token = document.text("JoinToken")
    options = _node_options(document)
    failure: OrchError | None = None
    for address in document.texts("RemoteAddrs"):
        try:
            await backend.local_daemon.join(address, token, **options)
            return web.Response()
        except Unavailable as error:
            failure = error
    raise failure or document.error("RemoteAddrs", "expected the address of a manager")


async def leave(request: ApiRequest) -> web.Response:
    """Makes this node leave the cluster, which stops its containers."""
    if (await request.backend.node_info()).state == MEMBERSHIP_STATE_INACTIVE:
        raise Unavailable("This node is not part of a swarm")
    try:
        await request.backend.local_daemon.leave(force=request.flag("force"))
    except FailedPrecondition as error:
        raise ApiError(503, str(error)) from error
    return web.Response()


async def unlock(request: ApiRequest) -> web.Response:
    """Serves ``docker swarm unlock``: unlocks this node's manager with the autolock key."""
    key = (await request.document()).text("UnlockKey")
    if request.backend.is_manager:
        raise ApiError(409, "swarm is not locked")
    await request.backend.local_daemon.unlock(key)
    return web.Response()


def _node_options(document: Document) -> dict[str, Any]:
    listen_address = document.text("ListenAddr")
    return {
        "advertise_address": document.text("AdvertiseAddr"),
        # Clients always send this default, which would override the listen address that orchd was configured with.
        "listen_address": "" if listen_address == "0.0.0.0:2377" else listen_address,
        "data_path_address": document.text("DataPathAddr"),
        "availability": read_availability(document),
    }


ROUTES: Final = (
    ApiRoute("GET", "/swarm", inspect_cluster, UserRole.READ, managers_only=True),
    ApiRoute("POST", "/swarm/update", update_cluster, UserRole.ADMIN, managers_only=True),
    ApiRoute("GET", "/swarm/unlockkey", unlock_key, UserRole.ADMIN, managers_only=True),
    ApiRoute("POST", "/swarm/init", init, UserRole.ADMIN),
    ApiRoute("POST", "/swarm/join", join, UserRole.ADMIN),
    ApiRoute("POST", "/swarm/leave", leave, UserRole.ADMIN),
    ApiRoute("POST", "/swarm/unlock", unlock, UserRole.ADMIN),
)
