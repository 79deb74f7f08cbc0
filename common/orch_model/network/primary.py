"""Chooses a task's primary network. Routes and published ports lead there, and so does the task's host name."""

from __future__ import annotations

from collections.abc import Iterable

from orch_model.network.features import DIRECT_DRIVERS
from orch_proto.objects_pb2 import Network


def primary_network(networks: Iterable[Network | None], *, for_routes: bool) -> str:
    """Returns the ID of the primary one of a task's networks, or an empty string. Among equals, it is the first.

    Routes prefer an encrypted network, because their TLS ends at the proxy. Published ports alone do not, or every node
    would need that network and WireGuard. A task without either is prepared for routes, which need no restart.
    """

    def rank(network: Network) -> tuple[bool, ...]:
        spec = network.spec
        if not for_routes:
            return (not spec.internal,)
        return spec.driver != "bridge", spec.encrypted, not spec.internal

    routed = [each for each in networks if each is not None and each.spec.driver not in DIRECT_DRIVERS]
    return max(routed, key=rank).id if routed else ""
