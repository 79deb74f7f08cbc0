"""Keeps the subnets of all networks in the cluster, so that routers can block traffic to other networks.

Every router has unreachable routes for these subnets. Without them, a packet for another network would follow the
default route, and reach whichever machine has that address in the LAN. The managers allocate subnets consecutively, so
adjacent subnets are merged: a router then needs a few routes instead of one for each network.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated

from msgspec import Meta

from orch_network import limits
from orch_network.addresses import IPV4, IPV6, Subnet, merge_subnets, parse_subnet
from orch_network.datapath.router import Router
from orch_network.errors import InvalidRequest
from orch_network.fields import Value, read
from orch_network.store import DesiredStateStore

_KIND, _KEY = "subnets", "cluster"

SubnetTexts = Annotated[tuple[str, ...], Meta(max_length=limits.MAX_CLUSTER_SUBNETS)]


class _Stored(Value, frozen=True):
    subnets: SubnetTexts


class ClusterSubnets:
    """The subnets of all networks in the cluster, which are stored across restarts and blocked in every router."""

    def __init__(self, store: DesiredStateStore, routers: Mapping[str, Router]) -> None:
        self._store = store
        self._routers = routers
        self.subnets: frozenset[Subnet] = next(store.load(_KIND, _read_stored), frozenset())

    def replace(self, texts: SubnetTexts) -> None:
        """Stores a new list of the cluster's subnets, and updates the unreachable routes for them in every router.

        Invalid subnets are skipped.
        """
        subnets = _parse(texts)
        if subnets != self.subnets:
            self._store.save(_KIND, _KEY, _Stored(texts))
            self.subnets = subnets
        for router in self._routers.values():
            router.block_subnets(subnets)


def _read_stored(value: object) -> frozenset[Subnet]:
    return _parse(read(value, _Stored, "stored subnets").subnets)


def _parse(texts: SubnetTexts) -> frozenset[Subnet]:
    subnets = set()
    for text in texts:
        try:
            subnets.add(parse_subnet(text, "subnet", IPV6 if ":" in text else IPV4))
        except InvalidRequest:
            continue  # No node can create this network. Skip it so that the other networks stay isolated.
    return merge_subnets(subnets)
