"""Allocates each network's uplink, which is the subnet between the host and the network's router.

HAProxy recognises the tasks of a trusted network by the source addresses of that network's uplink. So that no other
network gets these addresses, the uplink of a trusted network stays reserved until HAProxy no longer trusts it, whether
or not the network exists on this node.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Annotated

from msgspec import Meta

from orch_network import limits
from orch_network.addresses import IPV4, IPV6, format_address
from orch_network.datapath.router import Router
from orch_network.datapath.uplink import OUTBOUND_HOST, Uplink
from orch_network.fields import Id, Value, read
from orch_network.host.uplinks import free_uplink
from orch_network.store import DesiredStateStore

_KIND = "uplink"


class _Reservation(Value, frozen=True):
    network_id: Id
    index: Annotated[int, Meta(ge=0, lt=limits.MAX_NETWORKS)]


class UplinkAllocator:
    """Allocates uplink subnets to networks, and stores the reservations of trusted networks across restarts."""

    def __init__(self, store: DesiredStateStore, routers: Mapping[str, Router]) -> None:
        self._store = store
        self._routers = routers
        stored = store.load(_KIND, lambda value: read(value, _Reservation, "stored uplink"))
        self._reserved = {each.network_id: Uplink(each.index) for each in stored}

    def choose(self, network_id: str) -> Uplink:
        """Returns the uplink subnet that a network already uses or has reserved, or else a free subnet."""
        taken = self._reserved | {key: router.uplink for key, router in self._routers.items()}
        return taken.get(network_id) or free_uplink({uplink.index for uplink in taken.values()})

    def reserve(self, network_id: str) -> list[str]:
        """Reserves an uplink subnet for a network that HAProxy trusts, even if the network is not on this node yet.

        Returns the IPv4 and IPv6 source addresses that the host sees when the network's tasks connect to it. Confined
        tasks use other addresses.
        """
        uplink = self.choose(network_id)
        self._store.save(_KIND, network_id, _Reservation(network_id, uplink.index))
        self._reserved[network_id] = uplink
        return [format_address(uplink.address(family, OUTBOUND_HOST)) for family in (IPV4, IPV6)]

    def retain(self, network_ids: Collection[str]) -> None:
        """Releases the uplink reservations of all networks except the given ones."""
        for network_id in self._reserved.keys() - network_ids:
            self._store.remove(_KIND, network_id)
            del self._reserved[network_id]
