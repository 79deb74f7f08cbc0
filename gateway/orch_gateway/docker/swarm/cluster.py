"""The ``/swarm`` endpoints: the cluster's settings and this node's membership."""

from __future__ import annotations

from typing import Any, Final

from aiohttp import web

from orch_docker.cluster import cluster_document, read_cluster_spec
from orch_docker.documents import Document
from orch_docker.nodes import read_availability
from orch_gateway.docker.errors import ApiError
from orch_gateway.docker.routing import ApiRequest, ApiRoute
from orch_proto import control_pb2 as control
from orch_proto import daemon_pb2 as daemon
from orch_proto.ca_pb2 import JoinTokensRequest, JoinTokensResponse, RotateRootRequest
from orch_proto.objects_pb2 import Cluster
from orch_proto.specs_pb2 import ClusterSpec
from orch_proto.types_pb2 import OBJECT_KIND_CLUSTER
from orch_rpc.callers import UserRole
from orch_rpc.errors import FailedPrecondition, OrchError, OutOfDate, Unavailable, rpc_errors

#: Longer than the daemon waits for a manager to start, or for a demotion and its tasks to stop.
_MEMBERSHIP_TIMEOUT_S: Final = 180.0
_ALREADY_MEMBER: Final = 'This node is already part of a swarm. Use "docker swarm leave" to leave it first.'


async def inspect_cluster(request: ApiRequest) -> web.Response:
    """Returns the cluster. The join tokens are empty unless the client is an administrator."""
    backend = request.backend
    document = cluster_document(await backend.get(Cluster, ""))
    is_admin = backend.principal.role is UserRole.ADMIN
    tokens = await backend.ca.JoinTokens(JoinTokensRequest()) if is_admin else JoinTokensResponse()
    return web.json_response({**document, "JoinTokens": {"Worker": tokens.worker, "Manager": tokens.manager}})


async def update_cluster(request: ApiRequest) -> web.Response:
    """Changes settings, turns autolock on or off, and rotates tokens, the unlock key or the root CA."""
    backend, what = request.backend, "cannot update the cluster"
    version, document = request.integer("version"), await request.document()
    cluster = await backend.get(Cluster, "")
    if version != cluster.meta.version_index:
        raise OutOfDate(what, "it has changed", "read it again and retry")
    spec = read_cluster_spec(document, cluster.spec)
    lock_action = _lock_action(request, document.child("EncryptionConfig"), is_locked=cluster.spec.autolock)
    rotates_root = spec.ca.force_rotate != cluster.spec.ca.force_rotate
    if rotates_root and cluster.root_ca.summary.rotating:
        raise FailedPrecondition(what, "a root CA rotation is under way", "check its progress with orch cluster ca")
    await backend.control.Update(
        control.UpdateRequest(
            kind=OBJECT_KIND_CLUSTER, id=cluster.id, version_index=version, spec=control.Spec(cluster=spec)
        )
    )
    worker, manager = request.flag("rotateWorkerToken"), request.flag("rotateManagerToken")
    if worker or manager:
        await backend.ca.JoinTokens(JoinTokensRequest(rotate_worker=worker, rotate_manager=manager))
    if lock_action is not None:
        await backend.control.UnlockKey(control.UnlockKeyRequest(action=lock_action))
    if rotates_root:
        await backend.ca.RotateRoot(RotateRootRequest())
    return web.Response()


def _lock_action(
    request: ApiRequest, encryption: Document, *, is_locked: bool
) -> control.UnlockKeyAction.ValueType | None:
    if "AutoLockManagers" in encryption and encryption.flag("AutoLockManagers") != is_locked:
        return control.UNLOCK_KEY_ACTION_DISABLE if is_locked else control.UNLOCK_KEY_ACTION_LOCK
    if not request.flag("rotateManagerUnlockKey"):
        return None
    if not is_locked:
        raise FailedPrecondition(
            "cannot rotate the unlock key", "autolock is off", "run docker swarm update --autolock"
        )
    return control.UNLOCK_KEY_ACTION_ROTATE


async def unlock_key(request: ApiRequest) -> web.Response:
    """Returns the unlock key, which is empty while autolock is off."""
    response = await request.backend.control.UnlockKey(control.UnlockKeyRequest(action=control.UNLOCK_KEY_ACTION_SHOW))
    return web.json_response({"UnlockKey": response.unlock_key})


async def init(request: ApiRequest) -> web.Response:
    """Creates a cluster, or with ``ForceNewCluster`` makes this manager the only one. Responds with the node's ID."""
    backend, document = request.backend, await request.document()
    spec = read_cluster_spec(document.child("Spec"), ClusterSpec())
    spec.network.address_pools.extend(document.texts("DefaultAddrPool"))
    spec.network.subnet_prefix_length = document.integer("SubnetSize", high=32)
    spec.network.data_path_port = document.integer("DataPathPort", high=65535)
    locks = any(part.flag("AutoLockManagers") for part in (document, document.child("Spec").child("EncryptionConfig")))
    node_id = (await backend.node_info()).node_id
    if not node_id:
        creation = daemon.InitClusterRequest(spec=spec, **_node_options(document))
        node_id = (await backend.daemon.InitCluster(creation, timeout=_MEMBERSHIP_TIMEOUT_S)).node_id
    elif document.flag("ForceNewCluster"):
        await backend.daemon.RecoverCluster(daemon.RecoverClusterRequest(), timeout=_MEMBERSHIP_TIMEOUT_S)
    else:
        raise Unavailable(_ALREADY_MEMBER)
    if locks:
        await backend.control.UnlockKey(control.UnlockKeyRequest(action=control.UNLOCK_KEY_ACTION_LOCK))
    return web.json_response(node_id)


async def join(request: ApiRequest) -> web.Response:
    """Joins a cluster through the first of the given managers that responds."""
    backend, document = request.backend, await request.document()
    if (await backend.node_info()).node_id:
        raise Unavailable(_ALREADY_MEMBER)
    joining = daemon.JoinClusterRequest(token=document.text("JoinToken"), **_node_options(document))
    failure: OrchError | None = None
    for address in document.texts("RemoteAddrs"):
        joining.remote_address = address
        try:
            with rpc_errors("join the cluster"):
                await backend.daemon.JoinCluster(joining, timeout=_MEMBERSHIP_TIMEOUT_S)
            return web.Response()
        except Unavailable as error:
            failure = error
    raise failure or document.error("RemoteAddrs", "expected the address of a manager")


async def leave(request: ApiRequest) -> web.Response:
    """Leaves the cluster, which stops this node's containers."""
    if (await request.backend.node_info()).state == daemon.MEMBERSHIP_STATE_INACTIVE:
        raise Unavailable("This node is not part of a swarm")
    leaving = daemon.LeaveClusterRequest(force=request.flag("force"))
    try:
        with rpc_errors("leave the cluster"):
            await request.backend.daemon.LeaveCluster(leaving, timeout=_MEMBERSHIP_TIMEOUT_S)
    except FailedPrecondition as error:
        raise ApiError(503, str(error)) from error
    return web.Response()


async def unlock(request: ApiRequest) -> web.Response:
    """Unlocks this node's manager."""
    unlocking = daemon.UnlockClusterRequest(unlock_key=(await request.document()).text("UnlockKey"))
    if request.backend.is_manager:
        raise ApiError(409, "swarm is not locked")
    await request.backend.daemon.UnlockCluster(unlocking, timeout=_MEMBERSHIP_TIMEOUT_S)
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
