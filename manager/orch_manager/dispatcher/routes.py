"""Decides what the nodes that serve routes need: settings, networks and certificates."""

from __future__ import annotations

from collections.abc import Iterable

from orch_manager.state.routes import is_ingress
from orch_manager.store.tables import StoreReader
from orch_model.ingress.rules import routes_to_tasks
from orch_model.network.features import DIRECT_DRIVERS
from orch_proto.dispatcher_pb2 import AssignedIngress
from orch_proto.objects_pb2 import Cluster, Network, Service


def ingress_settings(reader: StoreReader, node_id: str) -> AssignedIngress | None:
    """Returns the settings of a node's HAProxy, or None if the node does not serve routes."""
    if not is_ingress(reader, node_id):
        return None
    cluster = next(iter(reader.all(Cluster)), Cluster())
    config = cluster.spec.ingress
    return AssignedIngress(
        acme_thumbprint=cluster.acme_thumbprint, trusted_proxies=config.trusted_proxies, access_log=config.access_log
    )


def takes_requests(service: Service | None) -> bool:
    """Returns whether a route leads to a service's tasks."""
    return service is not None and not service.pending_delete and routes_to_tasks(service.spec)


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
