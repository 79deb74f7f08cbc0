"""Chooses a task's primary network. Routes and published ports lead there, and so does the task's host name."""

from collections.abc import Iterable

from orch_model.network.features import DIRECT_DRIVERS
from orch_proto.objects_pb2 import Network


def primary_network(networks: Iterable[Network | None], *, for_routes: bool) -> str:
    """Chooses a task's primary network, to which its routes and published ports lead, and returns its ID.

    The result is empty if no network qualifies; macvlan and ipvlan networks never do. Among equally good networks, the
    first wins.

    With `for_routes`, an encrypted network is preferred, because TLS ends at the proxy. A task with only published
    ports has no such preference, or every node would need that network and WireGuard. A task with neither is treated as
    if it had routes, because adding a route does not restart it.
    """

    def rank(network: Network) -> tuple[bool, ...]:
        spec = network.spec
        if not for_routes:
            return (not spec.internal,)
        return spec.driver != "bridge", spec.encrypted, not spec.internal

    routed = [each for each in networks if each is not None and each.spec.driver not in DIRECT_DRIVERS]
    return max(routed, key=rank).id if routed else ""
