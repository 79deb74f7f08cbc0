"""Chooses a task's primary network. Routes and published ports lead there, and so does the task's host name."""

from __future__ import annotations

from collections.abc import Iterable

from orch_model.network.features import DIRECT_DRIVERS
from orch_proto.objects_pb2 import Network


def primary_network(networks: Iterable[Network | None], *, is_standalone: bool = False) -> str:
    """Returns the ID of the primary one of a task's networks, or an empty string. Among equals, it is the first.

    It does not depend on routes and ports, because they change while the task runs.
    """

    def rank(network: Network) -> tuple[bool, ...]:
        spec = network.spec
        if is_standalone:
            # Its traffic stays on its node, and its ports must not move when it is connected to another network.
            return (not spec.internal,)
        return spec.driver != "bridge", spec.encrypted, not spec.internal

    routed = [each for each in networks if each is not None and each.spec.driver not in DIRECT_DRIVERS]
    return max(routed, key=rank).id if routed else ""
