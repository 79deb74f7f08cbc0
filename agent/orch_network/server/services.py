"""Applies service changes to the store, the DNS zones and the routers."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Final

from orch_network import limits
from orch_network.addresses import parse_address
from orch_network.datapath.router import Router
from orch_network.dns.zone import Zone
from orch_network.errors import Conflict, InvalidRequest, NetworkLimitExceeded
from orch_network.fields import Fields
from orch_network.protocol import Service, read_service
from orch_network.store import DesiredStateStore

_KIND: Final = "service"


class Services:
    """The services on the node's networks.

    Args:
        store: The desired state on disk.
        zones: A live view of the DNS zones by network ID.
        find_router: Returns a network's router, or raises UnknownObject.
        flush_flows: Called after a change that may have removed backends.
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
        """Loads the services from disk into the zones at startup, and returns them by network ID."""
        found: dict[str, list[Service]] = {}
        for network_id, service in self._store.load(_KIND, _read_stored):
            if network_id in self._zones:
                found.setdefault(network_id, []).append(service)
                self._zones[network_id].put(service)
        return found

    def set_all(self, network_id: str, services: tuple[Service, ...]) -> None:
        """Replaces all services of a network."""
        router = self._router(network_id)
        desired = {service.id: service for service in services}
        if len(desired) < len(services):
            raise InvalidRequest(f"services of network {network_id}: an ID appears twice")
        _check(router, services)
        removed = [service_id for service_id in router.services if service_id not in desired]
        changed = [service for service in services if router.services.get(service.id) != service]
        for service_id in removed:
            self._delete(network_id, service_id)
        for service in changed:
            self._save(network_id, service)
        router.put_services(changed, removed)
        self._flush_flows()

    def retain(self, network_id: str, service_ids: tuple[str, ...]) -> None:
        """Removes all services of a network except the given ones."""
        for service_id in self._router(network_id).services.keys() - set(service_ids):
            self.remove(network_id, service_id)

    def put(self, network_id: str, service: Service) -> None:
        """Adds or replaces a service. The cost depends only on its own endpoints."""
        router = self._router(network_id)
        if router.services.get(service.id) == service:
            return
        if service.id not in router.services and len(router.services) >= limits.MAX_SERVICES_PER_NETWORK:
            raise NetworkLimitExceeded(
                f"network {network_id} has reached its limit of {limits.MAX_SERVICES_PER_NETWORK} services"
            )
        for vip in _vips(service):
            holder = router.vip_owner(vip)
            if holder not in (None, service.id):
                raise _vip_taken(service, vip, str(holder))
        _check(router, (service,))
        self._save(network_id, service)
        router.put_service(service)
        self._flush_flows()

    def remove(self, network_id: str, service_id: str) -> None:
        """Removes a service if it exists."""
        router = self._router(network_id)
        self._delete(network_id, service_id)
        router.put_services([], [service_id])
        self._flush_flows()

    def remove_network(self, router: Router) -> None:
        """Removes a network's services from the store. The caller removes the zone and the router."""
        for service_id in router.services:
            self._store.remove(_KIND, f"{router.network.id}+{service_id}")

    def _save(self, network_id: str, service: Service) -> None:
        self._store.save(_KIND, f"{network_id}+{service.id}", {"network_id": network_id, "service": service})
        self._zones[network_id].put(service)

    def _delete(self, network_id: str, service_id: str) -> None:
        self._store.remove(_KIND, f"{network_id}+{service_id}")
        self._zones[network_id].remove(service_id)


def _read_stored(value: object) -> tuple[str, Service]:
    fields = Fields(value, "stored service")
    return fields.identifier("network_id"), fields.value("service", read_service)


def _check(router: Router, services: Iterable[Service]) -> None:
    """Rejects addresses outside the network and duplicate VIPs."""
    holders: dict[str, str] = {}
    for service in services:
        # The parser returns the same object for an unchanged endpoint, which has already been checked.
        current = router.services.get(service.id)
        known = (
            set(map(id, (*current.endpoints, *current.starting, *current.remotes))) if current is not None else set()
        )
        endpoints = (endpoint for endpoint in (*service.endpoints, *service.starting) if id(endpoint) not in known)
        remotes = (remote.address for remote in service.remotes if id(remote) not in known)
        texts = (text for endpoint in endpoints for text in (endpoint.address, endpoint.address6))
        for text in (*_vips(service), *texts, *remotes):
            if text and router.state_for(parse_address(text, "address")) is None:
                raise InvalidRequest(
                    f"service {service.name}: {text} is not in {router.subnets} of network {router.network.name}"
                )
        for vip in _vips(service):
            if holders.setdefault(vip, service.id) != service.id:
                raise _vip_taken(service, vip, holders[vip])


def _vips(service: Service) -> list[str]:
    return [vip for vip in (service.vip, service.vip6) if vip]


def _vip_taken(service: Service, vip: str, holder: str) -> Conflict:
    return Conflict(f"service {service.name}: VIP {vip} belongs to service {holder}; one of them must change")
