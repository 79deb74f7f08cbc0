"""Chooses the uplink of each network.

HAProxy trusts a network by the addresses of its uplink. So a trusted network's uplink is reserved, whether or not the
node has that network, until HAProxy has forgotten it.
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
    """The reserved uplinks, persisted across restarts."""

    def __init__(self, store: DesiredStateStore, routers: Mapping[str, Router]) -> None:
        self._store = store
        self._routers = routers
        stored = store.load(_KIND, lambda value: read(value, _Reservation, "stored uplink"))
        self._reserved = {each.network_id: Uplink(each.index) for each in stored}

    def choose(self, network_id: str) -> Uplink:
        """Returns the uplink that a network has or has reserved, or else a free one."""
        taken = self._reserved | {key: router.uplink for key, router in self._routers.items()}
        return taken.get(network_id) or free_uplink({uplink.index for uplink in taken.values()})

    def reserve(self, network_id: str) -> list[str]:
        """Reserves a network's uplink, and returns the addresses from which its tasks connect, except confined ones."""
        uplink = self.choose(network_id)
        self._store.save(_KIND, network_id, _Reservation(network_id, uplink.index))
        self._reserved[network_id] = uplink
        return [format_address(uplink.address(family, OUTBOUND_HOST)) for family in (IPV4, IPV6)]

    def retain(self, network_ids: Collection[str]) -> None:
        """Ends the reservations of all other networks."""
        for network_id in self._reserved.keys() - network_ids:
            self._store.remove(_KIND, network_id)
            del self._reserved[network_id]
