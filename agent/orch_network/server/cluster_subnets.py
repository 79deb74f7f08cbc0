"""The subnets of all networks in the cluster.

Every router has an unreachable route for each of them. Without it, a packet for another network would follow the
default route and reach whatever has that address in the LAN.
"""

from __future__ import annotations

from collections.abc import Mapping

from orch_network import limits
from orch_network.addresses import IPV4, IPV6, Subnet, parse_subnet
from orch_network.datapath.router import Router
from orch_network.errors import InvalidRequest
from orch_network.fields import Fields
from orch_network.store import DesiredStateStore

_KIND, _KEY = "subnets", "cluster"


class ClusterSubnets:
    """The cluster's subnets, persisted across restarts and applied to every router."""

    def __init__(self, store: DesiredStateStore, routers: Mapping[str, Router]) -> None:
        self._store = store
        self._routers = routers
        self.subnets: frozenset[Subnet] = next(store.load(_KIND, _read_request), frozenset())

    def replace(self, request: object) -> None:
        """Applies a ``subnets_set`` request.

        Raises:
            InvalidRequest: The request is malformed.
        """
        subnets = _read_request(request)
        if subnets != self.subnets:
            self._store.save(_KIND, _KEY, request)
            self.subnets = subnets
        for router in self._routers.values():
            router.block_subnets(subnets)


def _read_request(value: object) -> frozenset[Subnet]:
    fields = Fields(value, "subnets_set")
    subnets = fields.objects("subnets", limits.MAX_CLUSTER_SUBNETS, _read_subnet)
    fields.done()
    return frozenset(filter(None, subnets))


def _read_subnet(value: object, where: str) -> Subnet | None:
    text = str(value)
    try:
        return parse_subnet(text, where, IPV6 if ":" in text else IPV4)
    except InvalidRequest:
        return None  # No node can create this network. Skip it so that the other networks stay isolated.
