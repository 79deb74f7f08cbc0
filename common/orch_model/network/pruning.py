"""Selects the networks that ``network prune`` removes, for the command line and the Docker API."""

from __future__ import annotations

from collections.abc import Iterable

from orch_model.prune_filters import is_selected
from orch_proto.node_pb2 import PruneFilter
from orch_proto.objects_pb2 import Network, Service


def unused_networks(networks: Iterable[Network], services: Iterable[Service], conditions: PruneFilter) -> list[Network]:
    """Returns the selected networks that no service needs. The manager still protects those that have tasks."""
    used = {item.target for service in services if not service.pending_delete for item in service.spec.task.networks}
    return [
        network
        for network in networks
        if network.id not in used
        and not network.pending_delete
        and is_selected(conditions, network.spec.annotations.labels, network.meta.created_at_unix_ms)
    ]
