"""Decides what the nodes that serve routes need: settings, networks and certificates."""

from __future__ import annotations

from collections.abc import Iterable

from orch_manager.store.tables import StoreReader
from orch_model.ingress.nodes import is_ingress_node
from orch_model.network.features import DIRECT_DRIVERS
from orch_proto.dispatcher_pb2 import AssignedIngress
from orch_proto.objects_pb2 import Cluster, Network, Node, Service


def ingress_settings(reader: StoreReader, node_id: str) -> AssignedIngress | None:
    """Returns the settings of a node's HAProxy, or None if the node does not serve routes."""
    cluster, node = next(iter(reader.all(Cluster)), Cluster()), reader.get(Node, node_id)
    config = cluster.spec.ingress
    if node is None or not is_ingress_node(node, config):
        return None
    return AssignedIngress(
        acme_thumbprint=cluster.acme_thumbprint, trusted_proxies=config.trusted_proxies, access_log=config.access_log
    )


def takes_requests(service: Service | None) -> bool:
    """Returns whether a route leads to a service's tasks."""
    if service is None or service.pending_delete:
        return False
    return any(not route.redirect for route in service.spec.endpoint.routes)


def route_network(reader: StoreReader, network_ids: Iterable[str]) -> str:
    """Returns the one of a task's networks through which routes reach it, or an empty string.

    It depends on nothing else, so a task keeps its connections while an update moves the service to other networks.
    """
    networks = (reader.get(Network, network_id) for network_id in network_ids)
    ranks = {
        network.id: (network.spec.driver != "bridge", network.spec.encrypted, not network.spec.internal)
        for network in networks
        if network is not None and network.spec.driver not in DIRECT_DRIVERS
    }
    return max(ranks, key=ranks.__getitem__, default="")
