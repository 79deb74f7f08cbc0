"""The DNS records of a network, and lookups across all networks of a task. `server` builds the responses.

A service called ``web`` has these names::

    web, and its aliases    the VIP, or the same as tasks.web in dnsrr mode
    tasks.web               all endpoints, or the starting tasks while there is none
    2.web                   the endpoint in slot 2
    HOSTNAME                the endpoint with that alias
    NAME.NETWORK            any of the above on a specific network
    _80._tcp.web            an SRV record per endpoint; also _http._tcp.web if the port has that name

The names of a slot and of a task resolve before the task is healthy, unless a healthy task has the same name.
A service's only replica resolves the service's name to its own address, as a container does under Docker Compose.

A name is looked up in three scopes, and the first scope that has the name supplies the whole answer: the services of
the asking task's own stack, then all services that are not guests, and then the guests. A guest is a service on a
network that is merely shared with its stack. Other stacks can resolve a guest only by its `guest_names`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from functools import cached_property
from typing import Final, NamedTuple

from orch_network.addresses import IPV4, IPV6, parse_address
from orch_network.protocol import Endpoint, Service, difference

#: A lookup is limited to one scope of services. A scope is the ID of a stack, `_MEMBERS` for all services that are not
#: guests, or `_GUESTS`.
_MEMBERS: Final = ""
_GUESTS: Final = "(guests)"


class Addresses(NamedTuple):
    """The packed IPv4 and IPv6 addresses to which a DNS name resolves."""

    ipv4: tuple[bytes, ...]
    ipv6: tuple[bytes, ...]


class SrvTarget(NamedTuple):
    """The target of an SRV record (RFC 2782): a port, and the DNS name and addresses of the task that serves it."""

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
    """A task's entry in the index of a DNS zone.

    The ID is the first field, so that comparing two entries rarely has to look at the other fields.
    """

    task_id: str
    service_id: str
    is_starting: bool
    endpoint: Endpoint


class _Records:
    """The DNS names of one service, and the address lists that cover all of its tasks.

    The address lists are built when a query first needs them, and then cached.
    """

    def __init__(self, service: Service, suffix: str) -> None:
        self.service = service
        self.names = _name_and_aliases(service)
        self.vips = _parse_addresses(service.vip, service.vip6, "vip")
        self.keys: list[str | bytes] = [*self.names, *self.vips.ipv4, *self.vips.ipv6]
        self._suffix = suffix

    @cached_property
    def tasks(self) -> Addresses:
        """The answer for ``tasks.NAME``. A clustered application may need it before it can become ready."""
        return _merge(map(_addresses_of, self.service.backends))

    @cached_property
    def _only_replica(self) -> dict[str, Addresses]:
        """The addresses of the service's tasks, by task ID. Empty unless all the tasks are in the same slot."""
        tasks = (*self.service.endpoints, *self.service.starting)
        slots = {task.slot for task in tasks}
        if len(slots) > 1 or 0 in slots:
            return {}
        return {task.task_id: _addresses_of(task) for task in tasks}

    def answer_for(self, task_id: str) -> Addresses:
        """Returns the addresses to which the service's name resolves for the task that asks.

        A service's only replica gets its own address, because a server cannot bind to the VIP, and because during an
        update the VIP would send its health check to the task that it replaces.
        """
        if task_id in self._only_replica:
            return self._only_replica[task_id]
        return self.vips if any(self.vips) else self.tasks

    @cached_property
    def guest_names(self) -> frozenset[str]:
        return guest_names(self.service, self._suffix)


class _Match(NamedTuple):
    """The result of looking up a DNS name in a zone: the matching services, and the key under which they matched.

    The key is either the queried name, or that name without its ``.NETWORK`` suffix.
    """

    key: str
    services: list[_Records]


class Zone:
    """The DNS records of the services and tasks on one network.

    When a service is updated, only its changed tasks are indexed again.
    """

    def __init__(self, network_name: str) -> None:
        self._suffix = f".{network_name.lower()}"
        #: The records of each service, by service ID.
        self._records: dict[str, _Records] = {}
        #: Service IDs by name, alias and packed VIP. If two services share an alias, the answer includes both.
        self._services: dict[str | bytes, list[str]] = {}
        #: The tasks, by slot name (such as 2.web), alias and packed address.
        self._tasks: dict[str | bytes, list[_Task]] = {}
        #: A counter that is incremented on every change, so that caches can tell when they are outdated.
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
        """Returns the IDs of the services whose name, or one of whose aliases, is ``key``."""
        return self._services.get(key, ())

    def _owners(self, key: str) -> Collection[str]:
        """Returns the IDs of the services to which the DNS name ``key`` refers in any way.

        The name may be a service's name or alias, ``tasks.NAME``, or the slot name or alias of one of its tasks.
        """
        tasks = [task.service_id for task in self._tasks.get(key, ())]
        return dict.fromkeys((*self._named(key), *self._named(key.removeprefix("tasks.")), *tasks))

    def _find(self, owners: Callable[[str], Collection[str]], name: str, scope: str) -> _Match:
        """Finds the services in a scope that have a DNS name, trying it as given and then without the network suffix.

        ``owners`` returns the IDs of the services that have a given name. If nothing matches, the result has no
        services.
        """
        for key in (name, name.removesuffix(self._suffix)):
            candidates = [self._records[service_id] for service_id in owners(key)]
            found = [records for records in candidates if _answers(records, name, scope)]
            if found:
                return _Match(key, found)
        return _Match(name, [])

    def _addresses(self, key: str, found: list[_Records], task_id: str) -> Iterator[Addresses]:
        endpoints = self._endpoints(key)
        for records in found:
            # Services often use their own name as the hostname, and it must still resolve to the service.
            if key in records.names:
                yield records.answer_for(task_id)
            elif key.removeprefix("tasks.") in records.names:
                yield records.tasks
            else:
                yield from map(_addresses_of, endpoints[records.service.id])

    def _endpoints(self, key: str | bytes) -> dict[str, list[Endpoint]]:
        """Returns the tasks that have the name or address ``key``, grouped by service ID.

        A service's tasks that are still starting are included only if none of its healthy tasks matches.
        """
        healthy: dict[str, list[Endpoint]] = {}
        starting: dict[str, list[Endpoint]] = {}
        for task in self._tasks.get(key, ()):
            by_service = starting if task.is_starting else healthy
            by_service.setdefault(task.service_id, []).append(task.endpoint)
        return starting | healthy

    def has_exactly(self, name: str, scope: str) -> bool:
        """Returns whether a service in ``scope`` has exactly this DNS name, without removing a ``.NETWORK`` suffix."""
        found = self._find(self._owners, name, scope)
        return found.key == name and bool(found.services)

    def belongs_to(self, name: str, scope: str) -> bool:
        """Returns whether a DNS name refers to a service in ``scope`` on this network, or to one of its tasks.

        Any name of the form ``SLOT.SERVICE`` counts, even if that slot has no task.
        """
        if self._find(self._owners, name, scope).services:
            return True
        slot, _, service_name = name.partition(".")
        return slot.isdecimal() and bool(self._find(self._named, service_name, scope).services)

    def lookup(self, name: str, scope: str = _MEMBERS, task_id: str = "") -> Addresses | None:
        """Resolves a lower-case DNS name among this network's services in ``scope``. Returns None for an unknown name.

        ``task_id`` is the task that asks. The name of a slot without a task is known, but has no addresses.
        """
        found = self._find(self._owners, name, scope)
        matches = list(self._addresses(found.key, found.services, task_id))
        if not matches:
            # The name of a slot without a task gets an empty answer instead of being forwarded, because clients might
            # cache an upstream server's negative answer for a day.
            return Addresses((), ()) if scope != _GUESTS and self.belongs_to(name, scope) else None
        return matches[0] if len(matches) == 1 else _merge(matches)

    def srv_targets(self, name: str, scope: str = _MEMBERS) -> tuple[SrvTarget, ...] | None:
        """Returns the SRV targets for the name ``_PORT._PROTOCOL.SERVICE``, one for each healthy task of the service.

        Returns None if the name is not an SRV name of a service in ``scope``, and no targets if the port is unknown.
        """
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
        """Returns the DNS names of the task or VIP that has this address, for a reverse (PTR) lookup.

        The result is empty if nothing on this network has the address.
        """
        names = {}
        for service_id, tasks in self._endpoints(address).items():
            service = self._records[service_id].service
            names[service_id] = min(_task_name(task, service) for task in tasks)
        for service_id in self._services.get(address, ()):
            names[service_id] = self._records[service_id].service.name.lower()
        return tuple(name + self._suffix for name in names.values())


def _discard[T](table: dict[str | bytes, list[T]], key: str | bytes, item: T) -> None:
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
    """Returns the port number for the port label of an SRV name, which is a number or the name of a service's port.

    Returns 0 if the label is not a valid number and the service has no port of that name, or if the protocol is neither
    TCP nor UDP.
    """
    if protocol not in ("tcp", "udp"):
        return 0
    if port.isascii() and port.isdecimal():
        return int(port) if len(port) <= 5 and int(port) < 65_536 else 0
    for entry in service.ports:
        if entry.name.lower() == port and entry.protocol == protocol:
            return entry.number
    return 0


def _task_name(endpoint: Endpoint, service: Service) -> str:
    """Returns a task's DNS name without the network suffix: ``SLOT.SERVICE``, or else its first alias.

    A task with neither a slot nor an alias gets the name of its service.
    """
    if endpoint.slot:
        return f"{endpoint.slot}.{service.name}".lower()
    name = endpoint.aliases[0] if endpoint.aliases else service.name
    return name.lower()


def _addresses_of(endpoint: Endpoint) -> Addresses:
    return _parse_addresses(endpoint.address, endpoint.address6, "endpoint")


def _task_keys(endpoint: Endpoint, own: Sequence[str]) -> set[str | bytes]:
    """Returns the keys under which a zone indexes a task: its ``SLOT.SERVICE`` names, aliases and packed addresses.

    ``own`` has the name and the aliases of the task's service.
    """
    ipv4, ipv6 = _addresses_of(endpoint)
    slot_names = [f"{endpoint.slot}.{name}" for name in own if endpoint.slot]
    return {*slot_names, *map(str.lower, endpoint.aliases), *ipv4, *ipv6}


def guest_names(service: Service, suffix: str) -> frozenset[str]:
    """Returns the DNS names by which other stacks may resolve a guest, a service on a network that is shared with it.

    The names derive from the service's name, which belongs to the service's team. None of them can shadow a public host
    name, because each either is a single label or contains an underscore. ``suffix`` is a dot followed by the network's
    name.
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
    """Returns the scope, or group of services, in which a task's query for a DNS name is resolved.

    This is the task's own stack if that has the name, otherwise all services that are not guests if one of them has the
    name, and otherwise the guests.
    """
    for scope in dict.fromkeys((stack_id, _MEMBERS)):  # these are equal for a task without a stack
        if any(zone.belongs_to(name, scope) for zone in zones):
            return scope
    return _GUESTS


def _closest(zones: Sequence[Zone], name: str, scope: str) -> Sequence[Zone]:
    """Returns the zones in which to resolve a name, preferring zones where a service has exactly that name.

    For example, a service named ``db.back`` takes precedence over the service ``db`` on the network ``back``. Without
    an exact match, all zones are returned.
    """
    if len(zones) < 2 or "." not in name:
        return zones
    return [zone for zone in zones if zone.has_exactly(name, scope)] or zones


def lookup(zones: Sequence[Zone], name: str, stack_id: str = "", task_id: str = "") -> Addresses | None:
    """Resolves a DNS name across the zones of a task's networks, and returns the addresses or None if it is unknown.

    Services in the task's own stack, ``stack_id``, take precedence over services of the same name in other stacks.
    """
    matches: Addresses | None = None
    scope = _scope(zones, name, stack_id)
    for zone in _closest(zones, name, scope):
        addresses = zone.lookup(name, scope, task_id)
        if addresses is not None:
            matches = addresses if matches is None else _merge((matches, addresses))
    return matches


def srv_targets(zones: Sequence[Zone], name: str, stack_id: str = "") -> tuple[SrvTarget, ...] | None:
    """Resolves an SRV name (``_PORT._PROTOCOL.SERVICE``) across the zones of a task's networks.

    Returns the targets, or None if the service is unknown. Services in the task's own stack take precedence.
    """
    service_name = name.split(".", 2)[-1]
    scope = _scope(zones, service_name, stack_id)
    answers = [zone.srv_targets(name, scope) for zone in _closest(zones, service_name, scope)]
    matches = [targets for targets in answers if targets is not None]
    return tuple(target for entry in matches for target in entry) if matches else None


def reverse(zones: Iterable[Zone], address: bytes) -> tuple[str, ...]:
    """Returns the DNS names of an address in any of a task's zones, for a reverse (PTR) lookup."""
    return tuple(name for zone in zones for name in zone.reverse(address))


def rotated(addresses: Sequence[bytes], rotation: int) -> Sequence[bytes]:
    """Returns the addresses rotated by ``rotation`` positions, for round-robin DNS."""
    if len(addresses) < 2:
        return addresses
    first = rotation % len(addresses)
    return (*addresses[first:], *addresses[:first])
