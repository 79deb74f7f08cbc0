"""The Docker API's ``/nodes`` endpoints, which list, inspect, update and remove the cluster's nodes."""

import json
from typing import Final

from aiohttp import web

from orch import OutOfDate, UserRole
from orch_docker.cluster import tls_info
from orch_docker.documents import Json
from orch_docker.list_filters import NODE_FILTERS, node_matches
from orch_docker.nodes import node_document, read_node_spec
from orch_gateway.docker.polling import polled
from orch_gateway.docker.routing import ApiRequest, ApiRoute
from orch_gateway.mirror import MirroredState
from orch_proto.objects_pb2 import Cluster, Node


def list_nodes(request: ApiRequest, state: MirroredState) -> str:
    """Returns the JSON list of the nodes that match the request's filters."""
    filters = request.filters(NODE_FILTERS)
    nodes = state.nodes.values()
    cluster = state.cluster
    return json.dumps([_document(node, cluster) for node in nodes if node_matches(filters, node)])


async def inspect_node(request: ApiRequest) -> web.Response:
    """Responds with the details of one node, for ``docker node inspect``."""
    node = await request.backend.client.nodes.get(request.reference)
    return web.json_response(_document(node, await request.backend.client.cluster.get(stale=True)))


async def update_node(request: ApiRequest) -> web.Response:
    """Changes a node's labels, role or availability."""
    version = request.integer("version")
    document = await request.document()
    node = await request.backend.client.nodes.get(request.reference)
    if version != node.meta.version_index:
        raise OutOfDate(f"cannot update node {request.reference}", "it has changed", "read it again and retry")
    await request.backend.client.nodes.update(node, read_node_spec(document, node.spec))
    return web.Response()


async def remove_node(request: ApiRequest) -> web.Response:
    """Removes a node from the cluster."""
    await request.backend.client.nodes.remove(request.reference, force=request.flag("force"))
    return web.Response()


def _document(node: Node, cluster: Cluster) -> Json:
    # Clients follow a root CA rotation by comparing each node's TLSInfo with the cluster's.
    is_current = node.certificate.roots_digest == cluster.root_ca.summary.roots_digest
    return node_document(node, tls_info(cluster) if is_current else None)


ROUTES: Final = (
    ApiRoute("GET", "/nodes", polled(list_nodes), UserRole.READ),
    ApiRoute("GET", "/nodes/{id}", inspect_node, UserRole.READ, managers_only=True),
    ApiRoute("POST", "/nodes/{id}/update", update_node, UserRole.ADMIN, managers_only=True),
    ApiRoute("DELETE", "/nodes/{id}", remove_node, UserRole.ADMIN, managers_only=True),
)
