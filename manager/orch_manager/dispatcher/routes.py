"""Decides whether HTTP routes lead to a service's tasks, and through which network ingress nodes reach them."""

from collections.abc import Iterable

from orch_manager.store.tables import StoreReader
from orch_model.ingress.routes_and_ports import claims_route_to_tasks
from orch_model.network.primary import primary_network
from orch_proto.objects_pb2 import Network, Service


def takes_requests(service: Service | None) -> bool:
    """Returns whether an HTTP route leads to a service's tasks, or did so recently that requests may be in flight."""
    if service is None:
        return False
    return bool(service.unrouted_at_unix_ms) or (not service.pending_delete and claims_route_to_tasks(service))


def route_network(reader: StoreReader, network_ids: Iterable[str]) -> str:
    """Returns the ID of the network, among a task's `network_ids`, through which routes reach it, or an empty string.

    The choice depends only on the task's own networks, so a task keeps its connections while an update moves its
    service to other networks.
    """
    return primary_network((reader.get(Network, network_id) for network_id in network_ids), for_routes=True)
