"""Applies service changes to the store, the DNS zones and the routers."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Annotated, Final

from msgspec import Meta, Struct
from msgspec.structs import replace

from orch_network import limits
from orch_network.addresses import parse_address
from orch_network.datapath.router import Router
from orch_network.dns.zone import Zone
from orch_network.errors import Conflict, InvalidRequest, NetworkLimitExceeded
from orch_network.fields import Id, Version, read
from orch_network.protocol import Service
from orch_network.store import DesiredStateStore
from orch_network.validation import check_service

_KIND: Final = "service"


class _Stored(Struct, frozen=True, omit_defaults=True):
    """A service's record in the journal of desired state.

    If ``removed`` is None, the record has the whole service. Otherwise it is a patch for the service's version
    ``base``, and ``removed`` has the IDs of the tasks that the patch removes.
    """

    network_id: Id
    service: Service
    removed: Annotated[tuple[Id, ...], Meta(max_length=2 * limits.MAX_ENDPOINTS)] | None = None
    base: Version = 0


class Services:
    """Manages the services on the node's networks, and keeps the stored state, DNS zones and load balancers in step.

    Args:
        store: The desired state on disk.
        zones: A live view of the DNS zones by network ID.
        find_router: Returns a network's router, or raises UnknownObject.
        flush_flows: Schedules a conntrack flush. Called after a change that may have removed backends.
    """

    def __init__(
        self,
        store: DesiredStateStore,
        zones: Mapping[str, Zone],
        *,
        find_router: Callable[[str], Router],
        flush_flows: Callable[[], None],
    ) -> None:
        self._store = store
        self._zones = zones
        self._router = find_router
        self._flush_flows = flush_flows

    def load(self) -> dict[str, list[Service]]:
        """Loads the services from disk into the DNS zones at startup, and returns them by network ID."""
        found: dict[str, dict[str, Service]] = {}
        for stored in self._store.load(_KIND, _read_stored):
            if stored.network_id not in self._zones:
                continue
            known = found.setdefault(stored.network_id, {})
            current = known.get(stored.service.id)
            if stored.removed is None:
                known[stored.service.id] = stored.service
            # Skip a patch that does not apply, which happens if an earlier line of the journal was damaged.
            elif current is not None and current.version == stored.base:
                known[current.id] = current.patched(stored.service, stored.removed)
        for network_id, known in found.items():
            for service in known.values():
                self._zones[network_id].put(service)
        return {network_id: list(known.values()) for network_id, known in found.items()}

    def retain(self, network_id: str, service_ids: tuple[str, ...]) -> None:
        """Removes all services of a network except the given ones."""
        for service_id in self._router(network_id).services.keys() - set(service_ids):
            self.remove(network_id, service_id)

    def put(
        self,
        network_id: str,
        patch: Service,
        *,
        removed: Collection[str] | None = None,
        kept: Collection[str] = (),
        base: int = 0,
    ) -> None:
        """Adds a service to a network or updates it, in the stored state, the DNS zone and the load balancer.

        Args:
            network_id: The ID of the service's network.
            patch: The service's settings, and the tasks that are new or have changed.
            removed: The IDs of the tasks to remove. None removes all tasks that are neither in ``patch`` nor in
                ``kept``.
            kept: The IDs of the unchanged tasks to keep if ``removed`` is None.
            base: The version that the service must currently have, or 0 for any.

        Raises:
            Conflict: The service does not have the version ``base``, so the client must send the whole service.
            InvalidRequest: An address is outside the network.
            NetworkLimitExceeded: The network has too many services, or the service has too many tasks.
            UnknownObject: The network is not on this node.
        """
        router = self._router(network_id)
        current = router.services.get(patch.id)
        # If the service already has the patch's version, the request is a retry.
        is_applicable = current is not None and current.version in (base, patch.version)
        if base and not is_applicable:
            raise Conflict(f"service {patch.name} is not in the state that the change applies to; send all of it")
        if current is None and len(router.services) >= limits.MAX_SERVICES_PER_NETWORK:
            raise NetworkLimitExceeded(
                f"network {network_id} has reached its limit of {limits.MAX_SERVICES_PER_NETWORK} services"
            )
        _check(router, patch)
        service = patch
        keeps_some_tasks = bool(kept) or removed is not None
        if current is not None and keeps_some_tasks:
            if removed is None:
                removed = current.task_ids.difference(kept)
            service = current.patched(patch, removed)
        # A dual-stack task appears twice in `remotes`, once for each address family.
        if max(len(service.endpoints), len(service.starting), len(service.remotes) // 2) > limits.MAX_ENDPOINTS:
            raise NetworkLimitExceeded(f"service {patch.name} has reached its limit of {limits.MAX_ENDPOINTS} tasks")
        service_ids = {router.vip_owner(vip) for vip in _vips(patch)}
        for service_id in filter(None, service_ids - {patch.id}):
            # The managers have reassigned the VIP, but the change of its previous service has not arrived yet. Take the
            # VIP away from that service.
            outdated = replace(router.services[service_id], vip="", vip6="", version=0)
            self.put(network_id, outdated)
        key = f"{network_id}+{patch.id}"
        whole = _Stored(network_id, service)
        is_amendment = keeps_some_tasks and bool(base)
        if current is None or not is_amendment:
            self._store.save(_KIND, key, whole)
        else:
            change = _Stored(network_id, patch, tuple(removed or ()), base=current.version)
            self._store.amend(_KIND, key, change, whole)
        self._zones[network_id].put(service)
        router.put_services([service], [])
        self._flush_flows()

    def remove(self, network_id: str, service_id: str) -> None:
        """Removes a service from a network's DNS zone and load balancer, and from the stored state, if it exists."""
        router = self._router(network_id)
        self._store.remove(_KIND, f"{network_id}+{service_id}")
        self._zones[network_id].remove(service_id)
        router.put_services([], [service_id])
        self._flush_flows()

    def remove_network(self, router: Router) -> None:
        """Removes a network's services from the store. The caller removes the zone and the router."""
        for service_id in router.services:
            self._store.remove(_KIND, f"{router.network.id}+{service_id}")


def _read_stored(value: object) -> _Stored:
    stored = read(value, _Stored, "stored service")
    check_service(stored.service, "stored service")
    return stored


def _check(router: Router, service: Service) -> None:
    """Raises InvalidRequest if a service's VIP, or the address of any of its tasks, is outside the network."""
    texts = {text for task in (*service.endpoints, *service.starting) for text in (task.address, task.address6)}
    for text in texts.union(_vips(service), (remote.address for remote in service.remotes)):
        if text and router.state_for(parse_address(text, "address")) is None:
            raise InvalidRequest(
                f"service {service.name}: {text} is not in {router.subnets} of network {router.network.name}"
            )


def _vips(service: Service) -> list[str]:
    return [vip for vip in (service.vip, service.vip6) if vip]
