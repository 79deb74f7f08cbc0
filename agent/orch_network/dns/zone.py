"""The DNS records of a network, and lookups across all networks of a task. `server` builds the responses.

A service called ``web`` has these names::

    web, and its aliases    the VIP, or all endpoints in dnsrr mode
    tasks.web               all endpoints
    2.web                   the endpoint in slot 2
    HOSTNAME                the endpoint with that alias
    NAME.NETWORK            any of the above on a specific network
    _80._tcp.web            an SRV record per endpoint; also _http._tcp.web if the port has that name

The names of a slot and of a task resolve before the task is healthy, unless a healthy task has the same name.

If a name exists in the task's own stack, services of other stacks are omitted from the answer. A guest, which is
a service on a network that is only shared with it, answers other stacks last and only for its `guest_names`.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple, TypeVar

from orch_network.addresses import IPV4, IPV6, parse_address
from orch_network.protocol import Endpoint, Service

_T = TypeVar("_T")
#: A search covers one scope: a stack, given by its ID, or one of these.
_MEMBERS: Final = ""
_GUESTS: Final = "(guests)"


class Addresses(NamedTuple):
    """The addresses of a name, by family."""

    ipv4: tuple[bytes, ...]
    ipv6: tuple[bytes, ...]


class SrvTarget(NamedTuple):
    """A task that serves a port (RFC 2782)."""

    port: int
    name: str
    addresses: Addresses


def _merge(matches: Iterable[Addresses]) -> Addresses:
    """Merges address lists and removes duplicates."""
    matches = tuple(matches)
    return Addresses(
        tuple(dict.fromkeys(address for entry in matches for address in entry.ipv4)),
        tuple(dict.fromkeys(address for entry in matches for address in entry.ipv6)),
    )


def _parse_addresses(ipv4: str, ipv6: str, description: str) -> Addresses:
    return Addresses(
        (parse_address(ipv4, description, IPV4),) if ipv4 else (),
        (parse_address(ipv6, description, IPV6),) if ipv6 else (),
    )


class Zone:
    """The DNS records of one network. The cost of an update depends only on the service that changed."""

    def __init__(self, network_name: str) -> None:
        self._suffix = f".{network_name.lower()}"
        # name -> service ID -> addresses. If two services share an alias, the answer includes both.
        self._names: dict[str, dict[str, Addresses]] = {}
        self._owned: dict[str, tuple[tuple[str, ...], tuple[bytes, ...], tuple[str, ...]]] = {}
        self._reverse: dict[bytes, dict[str, str]] = {}
        #: By name or alias, then by service ID.
        self._services: dict[str, dict[str, Service]] = {}
        #: By service ID.
        self._stack_ids: dict[str, str] = {}
        #: The `guest_names` of each guest, by service ID.
        self._guests: dict[str, frozenset[str]] = {}
        #: Incremented on every change.
        self.version = 0

    def put(self, service: Service) -> None:
        """Adds or replaces the records of a service."""
        self.remove(service.id)
        self._stack_ids[service.id] = service.stack_id
        if service.guest:
            self._guests[service.id] = guest_names(service, self._suffix)
        names = service_names(service)
        for name, addresses in names.items():
            self._names.setdefault(name, {})[service.id] = addresses
        reverse = service_reverse(service)
        for address, name in reverse.items():
            self._reverse.setdefault(address, {})[service.id] = f"{name}{self._suffix}"
        for service_name in _name_and_aliases(service):
            self._services.setdefault(service_name, {})[service.id] = service
        self._owned[service.id] = (tuple(names), tuple(reverse), _name_and_aliases(service))

    def remove(self, service_id: str) -> None:
        """Removes the records of a service, if any."""
        self.version += 1
        self._stack_ids.pop(service_id, None)
        self._guests.pop(service_id, None)
        names, addresses, aliases = self._owned.pop(service_id, ((), (), ()))
        for service_name in aliases:
            named = self._services[service_name]
            del named[service_id]
            if not named:
                del self._services[service_name]
        for name in names:
            owners = self._names[name]
            del owners[service_id]
            if not owners:
                del self._names[name]
        for address in addresses:
            reverse_owners = self._reverse[address]
            del reverse_owners[service_id]
            if not reverse_owners:
                del self._reverse[address]

    def _find(self, table: dict[str, dict[str, _T]], name: str, scope: str) -> list[_T]:
        for key in (name, name.removesuffix(self._suffix)):
            owners = table.get(key)
            if owners and (found := [value for owner, value in owners.items() if self._answers(owner, name, scope)]):
                return found
        return []

    def _answers(self, service_id: str, name: str, scope: str) -> bool:
        if scope == _MEMBERS:
            return service_id not in self._guests
        if scope == _GUESTS:
            return name in self._guests.get(service_id, ())
        return self._stack_ids[service_id] == scope

    def belongs_to(self, name: str, scope: str) -> bool:
        """Returns whether a name belongs to a scope. This includes any ``SLOT.NAME`` of its services, even if empty."""
        slot, _, service_name = name.partition(".")
        return bool(
            self._find(self._names, name, scope)
            or (slot.isdecimal() and self._find(self._services, service_name, scope))
        )

    def lookup(self, name: str, scope: str = _MEMBERS) -> Addresses | None:
        """Returns the addresses of a lower-case name in a scope, or None."""
        matches = self._find(self._names, name, scope)
        if not matches:
            # A slot that has no task yet is not looked up outside, where the negative answer may be valid for a day.
            return Addresses((), ()) if scope != _GUESTS and self.belongs_to(name, scope) else None
        return matches[0] if len(matches) == 1 else _merge(matches)

    def srv_targets(self, name: str, scope: str = _MEMBERS) -> tuple[SrvTarget, ...] | None:
        """Returns the targets of ``_PORT._PROTOCOL.SERVICE`` in a scope, or None."""
        port, protocol, service_name = (*name.split(".", 2), "", "")[:3]
        services = self._find(self._services, service_name, scope)
        if not services or port[:1] != "_" or protocol[:1] != "_":
            return None
        return tuple(
            SrvTarget(number, f"{_task_name(endpoint, service)}{self._suffix}", _addresses_of(endpoint))
            for service in services
            if (number := _port_number(service, port[1:], protocol[1:]))
            for endpoint in service.endpoints
        )

    def reverse(self, address: bytes) -> tuple[str, ...]:
        """Returns the names of an address, if it is in this network."""
        return tuple(self._reverse.get(address, {}).values())


def _name_and_aliases(service: Service) -> tuple[str, ...]:
    return tuple({name.lower() for name in (service.name, *service.aliases)})


def _port_number(service: Service, port: str, protocol: str) -> int:
    """Resolves a port number or name. Returns 0 if the service has no such port."""
    if protocol not in ("tcp", "udp"):
        return 0
    if port.isascii() and port.isdecimal():
        return int(port) if len(port) <= 5 and int(port) < 65_536 else 0
    key = (port, protocol)
    return next((entry.number for entry in service.ports if (entry.name.lower(), entry.protocol) == key), 0)


def _task_name(endpoint: Endpoint, service: Service) -> str:
    """Returns the DNS name of a task without the network suffix."""
    name = f"{endpoint.slot}.{service.name}" if endpoint.slot else next(iter(endpoint.aliases), service.name)
    return name.lower()


def service_names(service: Service) -> dict[str, Addresses]:
    """Returns all names of a service, in lower case, with their addresses."""
    healthy = _merge(map(_addresses_of, service.endpoints))
    if service.vip or service.vip6:
        balanced = _parse_addresses(service.vip, service.vip6, "vip")
    else:
        balanced = healthy if service.endpoints else _merge(map(_addresses_of, service.backends))
    own = _name_and_aliases(service)
    # Later ones win. Services often use their own name as the hostname, and it must still resolve to the service.
    return (
        _task_names(service.starting, own)
        | _task_names(service.endpoints, own)
        | {f"tasks.{name}": healthy for name in own}
        | dict.fromkeys(own, balanced)
    )


def _addresses_of(endpoint: Endpoint) -> Addresses:
    return _parse_addresses(endpoint.address, endpoint.address6, "endpoint")


def _task_names(endpoints: Iterable[Endpoint], own: Sequence[str]) -> dict[str, Addresses]:
    """Returns the slot names and aliases of tasks. ``own`` are the names of their service."""
    found: dict[str, list[Addresses]] = {}
    for endpoint in endpoints:
        addresses = _addresses_of(endpoint)
        slot_names = (f"{endpoint.slot}.{name}" for name in own if endpoint.slot)
        for name in (*slot_names, *endpoint.aliases):
            found.setdefault(name.lower(), []).append(addresses)
    return {name: matches[0] if len(matches) == 1 else _merge(matches) for name, matches in found.items()}


def guest_names(service: Service, suffix: str) -> frozenset[str]:
    """Returns the names by which other stacks resolve a guest. ``suffix`` is a dot and the network's name.

    They derive from the service's name, which its owner's stack prefix covers. None of them can be a public host name:
    it is a single label, or it has an underscore.
    """
    name = service.name.lower()
    if "." in name:
        return frozenset()
    if "_" not in name:
        return frozenset({name})
    names = {name, f"tasks.{name}"}
    for endpoint in (*service.starting, *service.endpoints):
        names.add(f"{endpoint.slot}.{name}")
        names.update(alias.lower() for alias in endpoint.aliases if alias.endswith(f".{endpoint.task_id}"))
    return frozenset({*names, *(each + suffix for each in names)})


def service_reverse(service: Service) -> dict[bytes, str]:
    """Returns the PTR name of each address of a service, without the network suffix."""
    reverse: dict[bytes, str] = {}
    for endpoint in (*service.starting, *service.endpoints):
        name = _task_name(endpoint, service)
        for address in filter(None, (endpoint.address, endpoint.address6)):
            reverse[parse_address(address, "endpoint")] = name
    for vip in filter(None, (service.vip, service.vip6)):
        reverse[parse_address(vip, "vip")] = service.name.lower()
    return reverse


def _scope(zones: Sequence[Zone], name: str, stack_id: str) -> str:
    """Returns the first scope that has a name: the task's own stack, all services but guests, or the guests."""
    for scope in dict.fromkeys((stack_id, _MEMBERS)):
        if any(zone.belongs_to(name, scope) for zone in zones):
            return scope
    return _GUESTS


def lookup(zones: Sequence[Zone], name: str, stack_id: str = "") -> Addresses | None:
    """Resolves a name in ``zones`` on behalf of a task in the given stack. Returns None if the name is unknown."""
    matches: Addresses | None = None
    scope = _scope(zones, name, stack_id)
    for zone in zones:
        addresses = zone.lookup(name, scope)
        if addresses is not None:
            matches = addresses if matches is None else _merge((matches, addresses))
    return matches


def srv_targets(zones: Sequence[Zone], name: str, stack_id: str = "") -> tuple[SrvTarget, ...] | None:
    """Returns the SRV targets that a task in ``zones`` can see, or None if the service is unknown."""
    scope = _scope(zones, name.split(".", 2)[-1], stack_id)
    matches = [each for zone in zones if (each := zone.srv_targets(name, scope)) is not None]
    return tuple(target for entry in matches for target in entry) if matches else None


def reverse(zones: Iterable[Zone], address: bytes) -> tuple[str, ...]:
    """Returns the PTR names of an address for a task in ``zones``."""
    return tuple(name for zone in zones for name in zone.reverse(address))


def rotated(addresses: Sequence[bytes], rotation: int) -> Sequence[bytes]:
    """Returns the addresses rotated by ``rotation`` positions."""
    if len(addresses) < 2:
        return addresses
    first = rotation % len(addresses)
    return (*addresses[first:], *addresses[:first])
