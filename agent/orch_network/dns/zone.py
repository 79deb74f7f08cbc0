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

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from functools import cached_property
from typing import Final, NamedTuple, TypeVar

from orch_network.addresses import IPV4, IPV6, parse_address
from orch_network.protocol import Endpoint, Service, difference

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


class _Task(NamedTuple):
    """A task in a zone. Comparisons rarely get past the ID."""

    task_id: str
    service_id: str
    is_starting: bool
    endpoint: Endpoint


class _Records:
    """The records that depend on all tasks of a service. They are built when a query needs them."""

    def __init__(self, service: Service, suffix: str) -> None:
        self.service = service
        self.names = _name_and_aliases(service)
        self.vips = _parse_addresses(service.vip, service.vip6, "vip")
        self.keys: list[str | bytes] = [*self.names, *self.vips.ipv4, *self.vips.ipv6]
        self._suffix = suffix

    @cached_property
    def healthy(self) -> Addresses:
        return _merge(map(_addresses_of, self.service.endpoints))

    @cached_property
    def balanced(self) -> Addresses:
        return self.vips if any(self.vips) else _merge(map(_addresses_of, self.service.backends))

    @cached_property
    def guest_names(self) -> frozenset[str]:
        return guest_names(self.service, self._suffix)


class _Match(NamedTuple):
    """The services that answer for a name, and the form of the name that they have."""

    key: str
    services: list[_Records]


class Zone:
    """The DNS records of one network. An update indexes only the tasks that have changed."""

    def __init__(self, network_name: str) -> None:
        self._suffix = f".{network_name.lower()}"
        #: By service ID.
        self._records: dict[str, _Records] = {}
        #: Service IDs by name, alias and packed VIP. If two services share an alias, the answer includes both.
        self._services: dict[str | bytes, list[str]] = {}
        #: By slot name, alias and packed address.
        self._tasks: dict[str | bytes, list[_Task]] = {}
        #: Incremented on every change.
        self.version = 0

    def put(self, service: Service) -> None:
        """Adds or replaces the records of a service."""
        new = _Records(service, self._suffix)
        old = self._records.get(service.id)
        if old is None or old.keys != new.keys:
            # The names of slots derive from the service's names, so all tasks are indexed again.
            self.remove(service.id)
            for key in new.keys:
                self._services.setdefault(key, []).append(service.id)
            old = _Records(Service(service.id, service.name), self._suffix)
        self._records[service.id] = new
        self._index(old.service, service, new.names)

    def remove(self, service_id: str) -> None:
        """Removes the records of a service, if any."""
        if (old := self._records.pop(service_id, None)) is not None:
            self._index(old.service, Service(service_id, ""), old.names)
            for key in old.keys:
                _discard(self._services, key, service_id)

    def _index(self, old: Service, new: Service, names: Sequence[str]) -> None:
        self.version += 1
        self._index_tasks(new.id, names, old.endpoints, new.endpoints, is_starting=False)
        self._index_tasks(new.id, names, old.starting, new.starting, is_starting=True)

    def _index_tasks(
        self,
        service_id: str,
        names: Sequence[str],
        old: Sequence[Endpoint],
        new: Sequence[Endpoint],
        *,
        is_starting: bool,
    ) -> None:
        removed, added = difference(old, new)
        for endpoint in removed:
            task = _Task(endpoint.task_id, service_id, is_starting, endpoint)
            for key in _task_keys(endpoint, names):
                _discard(self._tasks, key, task)
        for endpoint in added:
            task = _Task(endpoint.task_id, service_id, is_starting, endpoint)
            for key in _task_keys(endpoint, names):
                self._tasks.setdefault(key, []).append(task)

    def _named(self, key: str) -> Collection[str]:
        """Returns the IDs of the services that have a name or alias."""
        return self._services.get(key, ())

    def _owners(self, key: str) -> Collection[str]:
        """Returns the IDs of the services that have a name of any kind."""
        tasks = [task.service_id for task in self._tasks.get(key, ())]
        return dict.fromkeys((*self._named(key), *self._named(key.removeprefix("tasks.")), *tasks))

    def _find(self, owners: Callable[[str], Collection[str]], name: str, scope: str) -> _Match:
        """Returns the first form of a name for which any services answer, and those services."""
        for key in (name, name.removesuffix(self._suffix)):
            candidates = [self._records[service_id] for service_id in owners(key)]
            found = [records for records in candidates if _answers(records, name, scope)]
            if found:
                return _Match(key, found)
        return _Match(name, [])

    def _addresses(self, key: str, found: list[_Records]) -> Iterator[Addresses]:
        endpoints = self._endpoints(key)
        for records in found:
            # Services often use their own name as the hostname, and it must still resolve to the service.
            if key in records.names:
                yield records.balanced
            elif key.removeprefix("tasks.") in records.names:
                yield records.healthy
            else:
                yield from map(_addresses_of, endpoints[records.service.id])

    def _endpoints(self, key: str | bytes) -> dict[str, list[Endpoint]]:
        """Returns each service's healthy tasks with a name or address, or else its starting ones."""
        healthy: dict[str, list[Endpoint]] = {}
        starting: dict[str, list[Endpoint]] = {}
        for task in self._tasks.get(key, ()):
            by_service = starting if task.is_starting else healthy
            by_service.setdefault(task.service_id, []).append(task.endpoint)
        return starting | healthy

    def has_exactly(self, name: str, scope: str) -> bool:
        """Returns whether a name belongs to a scope as it is, and not as ``NAME.NETWORK``."""
        found = self._find(self._owners, name, scope)
        return found.key == name and bool(found.services)

    def belongs_to(self, name: str, scope: str) -> bool:
        """Returns whether a name belongs to a scope. This includes any ``SLOT.NAME`` of its services, even if empty."""
        if self._find(self._owners, name, scope).services:
            return True
        slot, _, service_name = name.partition(".")
        return slot.isdecimal() and bool(self._find(self._named, service_name, scope).services)

    def lookup(self, name: str, scope: str = _MEMBERS) -> Addresses | None:
        """Returns the addresses of a lower-case name in a scope, or None."""
        found = self._find(self._owners, name, scope)
        matches = list(self._addresses(found.key, found.services))
        if not matches:
            # A slot that has no task yet is not looked up outside, where the negative answer may be valid for a day.
            return Addresses((), ()) if scope != _GUESTS and self.belongs_to(name, scope) else None
        return matches[0] if len(matches) == 1 else _merge(matches)

    def srv_targets(self, name: str, scope: str = _MEMBERS) -> tuple[SrvTarget, ...] | None:
        """Returns the targets of ``_PORT._PROTOCOL.SERVICE`` in a scope, or None."""
        port, _, rest = name.partition(".")
        protocol, _, service_name = rest.partition(".")
        services = [records.service for records in self._find(self._named, service_name, scope).services]
        is_srv_name = port.startswith("_") and protocol.startswith("_")
        if not services or not is_srv_name:
            return None
        targets = []
        for service in services:
            number = _port_number(service, port[1:], protocol[1:])
            if number:
                targets += [
                    SrvTarget(number, _task_name(endpoint, service) + self._suffix, _addresses_of(endpoint))
                    for endpoint in service.endpoints
                ]
        return tuple(targets)

    def reverse(self, address: bytes) -> tuple[str, ...]:
        """Returns the names of an address, if it is in this network."""
        names = {}
        for service_id, tasks in self._endpoints(address).items():
            service = self._records[service_id].service
            names[service_id] = min(_task_name(task, service) for task in tasks)
        for service_id in self._services.get(address, ()):
            names[service_id] = self._records[service_id].service.name.lower()
        return tuple(name + self._suffix for name in names.values())


def _discard(table: dict[str | bytes, list[_T]], key: str | bytes, item: _T) -> None:
    table[key].remove(item)
    if not table[key]:
        del table[key]


def _answers(records: _Records, name: str, scope: str) -> bool:
    if scope == _MEMBERS:
        return not records.service.guest
    if scope == _GUESTS:
        return records.service.guest and name in records.guest_names
    return records.service.stack_id == scope


def _name_and_aliases(service: Service) -> tuple[str, ...]:
    return tuple(sorted({name.lower() for name in (service.name, *service.aliases)}))


def _port_number(service: Service, port: str, protocol: str) -> int:
    """Resolves a port number or name. Returns 0 if the service has no such port."""
    if protocol not in ("tcp", "udp"):
        return 0
    if port.isascii() and port.isdecimal():
        return int(port) if len(port) <= 5 and int(port) < 65_536 else 0
    for entry in service.ports:
        if entry.name.lower() == port and entry.protocol == protocol:
            return entry.number
    return 0


def _task_name(endpoint: Endpoint, service: Service) -> str:
    """Returns the DNS name of a task without the network suffix."""
    if endpoint.slot:
        return f"{endpoint.slot}.{service.name}".lower()
    name = endpoint.aliases[0] if endpoint.aliases else service.name
    return name.lower()


def _addresses_of(endpoint: Endpoint) -> Addresses:
    return _parse_addresses(endpoint.address, endpoint.address6, "endpoint")


def _task_keys(endpoint: Endpoint, own: Sequence[str]) -> set[str | bytes]:
    """Returns a task's slot names, aliases and packed addresses. ``own`` are the names of its service."""
    ipv4, ipv6 = _addresses_of(endpoint)
    slot_names = [f"{endpoint.slot}.{name}" for name in own if endpoint.slot]
    return {*slot_names, *map(str.lower, endpoint.aliases), *ipv4, *ipv6}


def guest_names(service: Service, suffix: str) -> frozenset[str]:
    """Returns the names by which other stacks resolve a guest. ``suffix`` is a dot and the network's name.

    They derive from the service's name, which is one of its team's. None of them can be a public host name:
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


def _scope(zones: Sequence[Zone], name: str, stack_id: str) -> str:
    """Returns the first scope that has a name: the task's own stack, all services but guests, or the guests."""
    for scope in dict.fromkeys((stack_id, _MEMBERS)):  # they are the same for a task without a stack
        if any(zone.belongs_to(name, scope) for zone in zones):
            return scope
    return _GUESTS


def _closest(zones: Sequence[Zone], name: str, scope: str) -> Sequence[Zone]:
    """Returns the zones that answer. A service named ``db.back`` comes before ``db`` on the network ``back``."""
    if len(zones) < 2 or "." not in name:
        return zones
    return [zone for zone in zones if zone.has_exactly(name, scope)] or zones


def lookup(zones: Sequence[Zone], name: str, stack_id: str = "") -> Addresses | None:
    """Resolves a name in ``zones`` on behalf of a task in the given stack. Returns None if the name is unknown."""
    matches: Addresses | None = None
    scope = _scope(zones, name, stack_id)
    for zone in _closest(zones, name, scope):
        addresses = zone.lookup(name, scope)
        if addresses is not None:
            matches = addresses if matches is None else _merge((matches, addresses))
    return matches


def srv_targets(zones: Sequence[Zone], name: str, stack_id: str = "") -> tuple[SrvTarget, ...] | None:
    """Returns the SRV targets that a task in ``zones`` can see, or None if the service is unknown."""
    service_name = name.split(".", 2)[-1]
    scope = _scope(zones, service_name, stack_id)
    answers = [zone.srv_targets(name, scope) for zone in _closest(zones, service_name, scope)]
    matches = [targets for targets in answers if targets is not None]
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
