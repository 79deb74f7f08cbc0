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
    """A service in the journal. With ``removed``, it is a patch of the version ``base``."""

    network_id: Id
    service: Service
    removed: Annotated[tuple[Id, ...], Meta(max_length=2 * limits.MAX_ENDPOINTS)] | None = None
    base: Version = 0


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
        found: dict[str, dict[str, Service]] = {}
        for stored in self._store.load(_KIND, _read_stored):
            if stored.network_id not in self._zones:
                continue
            known = found.setdefault(stored.network_id, {})
            current = known.get(stored.service.id)
            if stored.removed is None:
                known[stored.service.id] = stored.service
            elif current is not None and current.version == stored.base:  # otherwise a line was damaged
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
        """Adds or changes a service.

        Args:
            network_id: Its network.
            patch: Its settings, and the tasks that are new or have changed.
            removed: The IDs of the tasks to remove. None means all others, except for those in ``kept``.
            kept: See ``removed``.
            base: The version that the service must have, or 0 for any.
        """
        router = self._router(network_id)
        current = router.services.get(patch.id)
        # The patch's own version means that it is being repeated.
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
        # A task has a remote for each address family.
        if max(len(service.endpoints), len(service.starting), len(service.remotes) // 2) > limits.MAX_ENDPOINTS:
            raise NetworkLimitExceeded(f"service {patch.name} has reached its limit of {limits.MAX_ENDPOINTS} tasks")
        service_ids = {router.vip_owner(vip) for vip in _vips(patch)}
        for service_id in filter(None, service_ids - {patch.id}):
            # The managers have reassigned the VIP, and the other service's change has not arrived yet.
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
        """Removes a service if it exists."""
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
    """Rejects addresses outside the network."""
    texts = {text for task in (*service.endpoints, *service.starting) for text in (task.address, task.address6)}
    for text in texts.union(_vips(service), (remote.address for remote in service.remotes)):
        if text and router.state_for(parse_address(text, "address")) is None:
            raise InvalidRequest(
                f"service {service.name}: {text} is not in {router.subnets} of network {router.network.name}"
            )


def _vips(service: Service) -> list[str]:
    return [vip for vip in (service.vip, service.vip6) if vip]
