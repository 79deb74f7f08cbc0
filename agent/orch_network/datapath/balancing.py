"""The state of a network's load balancer, which assigns backends to the slots of VIPs and published ports.

Each VIP and each port has a fixed number of slots. The router's nftables rules pick a random slot for each new
connection, and a map translates the slot to a backend. A task that connects to its own service may be balanced to
itself and then needs SNAT, so every backend of a VIP is also in the hairpin set.

This module does no I/O. Every update returns the old and new elements of each affected nftables set.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from operator import attrgetter

from orch_network import limits
from orch_network.addresses import IPV4, Family, format_address, pack_addresses, parse_address
from orch_network.datapath import backend_shares
from orch_network.datapath.rules.sets import (
    ROUTER_BACKENDS,
    ROUTER_HAIRPIN,
    ROUTER_PUBLISHED,
    port_word,
    port_words,
    read_slot_word,
    slot_word,
)
from orch_network.protocol import PublishedPort, Service

_SLOT_WORDS = tuple(map(slot_word, range(limits.SLOTS)))
#: The packed address of the backend in each slot, or None for an unassigned slot.
type Owners = tuple[bytes | None, ...]
_NO_OWNERS: Owners = (None,) * limits.SLOTS
#: Maps the name of an nftables set to the affected elements before and after an update.
Changes = dict[str, tuple[Mapping[bytes, bytes], Mapping[bytes, bytes]]]


@dataclass(slots=True)
class BackendPool:
    """The backends of one VIP or published port: their addresses (``members``), and the backend in each slot."""

    owners: Owners
    members: tuple[bytes, ...] = ()
    #: For a VIP, the ID of its service.
    service_id: str = ""
    #: For a published port, the target port of each backend.
    targets: Mapping[bytes, int] = field(default_factory=dict)


class LoadBalancer:
    """The load balancer of one network in one address family.

    It tracks the services and published ports, assigns their backends to slots, and computes the nftables elements that
    the router must apply.
    """

    def __init__(self, family: Family = IPV4) -> None:
        self._family = family
        self.services: dict[str, Service] = {}
        self.ports: dict[tuple[str, int], PublishedPort] = {}
        self._vips: dict[bytes, BackendPool] = {}
        self._published: dict[tuple[str, int], BackendPool] = {}
        #: The backend in each slot as read from the kernel after a restart, by packed VIP or port.
        self._learned: dict[bytes, list[bytes | None]] = {}
        #: For each backend, the number of VIPs that balance to it. The keys are the members of the hairpin set.
        self._hairpin: Counter[bytes] = Counter()
        self._stale_backends: set[bytes] = set()
        #: Published UDP ports that were closed or got another target, and whose flows must be flushed. They are tracked
        #: by port, because their old backends may still be in use elsewhere.
        self.redirected_ports: set[int] = set()

    def learn(self, elements: Mapping[bytes, bytes]) -> None:
        """Records which backend has each slot, from the elements of an nftables map that was read from the kernel.

        `restore` keeps these assignments, so that a restart of the network process does not move any flow.
        """
        for key, data in elements.items():
            owners = self._learned.setdefault(key[:-4], [None] * limits.SLOTS)
            slot = read_slot_word(key[-4:])
            if slot < limits.SLOTS:
                owners[slot] = data[: self._family.size_bytes]

    def restore(self, services: Iterable[Service], ports: Mapping[tuple[str, int], PublishedPort]) -> None:
        """Loads the services and published ports after a restart, keeping the slot assignments that `learn` found."""
        for service in services:
            self.services[service.id] = service
            self._hairpin.update(self._assign_vip(service))
        for key, port in ports.items():
            self._assign_port(key, port)
        self.ports = dict(ports)
        self._learned.clear()

    def put_services(self, changed: Iterable[Service], removed: Iterable[str]) -> Changes:
        """Adds or updates some services, removes others by ID, and returns the changes for the nftables sets.

        The cost does not depend on the number of unchanged services.
        """
        old_owners: dict[bytes, Owners] = {}
        had_hairpin: dict[bytes, bool] = {}
        for service_id in removed:
            if service_id in self.services:
                self._replace(self.services.pop(service_id), None, old_owners, had_hairpin)
        for service in changed:
            previous = self.services.get(service.id)
            self.services[service.id] = service
            self._replace(previous, service, old_owners, had_hairpin)
        before: dict[bytes, bytes] = {}
        after: dict[bytes, bytes] = {}
        for vip, old in old_owners.items():
            _add_differences(vip, old, self._owners(vip), before, after)
        lost = [address for address, had in had_hairpin.items() if had and address not in self._hairpin]
        gained = [address for address, had in had_hairpin.items() if not had and address in self._hairpin]
        return {ROUTER_BACKENDS: (before, after), ROUTER_HAIRPIN: (_hairpin_elements(lost), _hairpin_elements(gained))}

    def _replace(
        self, old: Service | None, new: Service | None, old_owners: dict[bytes, Owners], had_hairpin: dict[bytes, bool]
    ) -> None:
        """Replaces one service's VIP and backends. ``old`` is None for a new service, and ``new`` for a removed one.

        The first time that an update touches a VIP or a backend, its previous state is saved in ``old_owners`` or
        ``had_hairpin``, from which the caller computes the changes.
        """
        old_vip = self._vip(old) if old is not None else b""
        new_vip = self._vip(new) if new is not None else b""
        for vip in filter(None, (old_vip, new_vip)):
            old_owners.setdefault(vip, self._owners(vip))
        before = set(self._vips[old_vip].members) if old_vip in self._vips else set()
        if old_vip and old_vip != new_vip:
            self._drop_vip(old_vip)
        after = set(self._assign_vip(new)) if new is not None else set()
        for address in before ^ after:
            had_hairpin.setdefault(address, address in self._hairpin)
            self._hairpin[address] += 1 if address in after else -1
            if not self._hairpin[address]:
                del self._hairpin[address]

    def _owners(self, vip: bytes) -> Owners:
        pool = self._vips.get(vip)
        return pool.owners if pool is not None else _NO_OWNERS

    def vip_owner(self, vip: str) -> str | None:
        """Returns the ID of the service that owns a VIP, or None if the VIP is free or in the other family."""
        pool = self._vips.get(parse_address(vip, "vip"))
        return pool.service_id if pool is not None else None

    def _vip(self, service: Service) -> bytes:
        """Returns the service's VIP in this family, or b"" if it has none."""
        text = self._family.pick(service.vip, service.vip6)
        return parse_address(text, "vip") if text else b""

    def _members(self, service: Service) -> tuple[bytes, ...]:
        address_of = attrgetter(self._family.pick("address", "address6"))
        addresses = set(map(address_of, service.backends)) - {""}
        preferred = addresses.difference(service.avoided)
        return self._pack_sorted(preferred or addresses)  # an avoided backend is better than none

    def _pack_sorted(self, addresses: Iterable[str]) -> tuple[bytes, ...]:
        return tuple(sorted(set(pack_addresses(addresses, self._family))))

    def _assign_vip(self, service: Service) -> tuple[bytes, ...]:
        """Distributes the slots of a service's VIP among its backends, and returns the backends' addresses."""
        vip = self._vip(service)
        if not vip:
            return ()
        previous = self._vips.get(vip)
        members = self._members(service)
        owners = _next_owners(previous, members, self._learned.get(vip, ()))
        if previous is not None:
            self._stale_backends |= set(previous.members) - set(members)
        self._vips[vip] = BackendPool(owners, members, service.id)
        return members

    def _drop_vip(self, vip: bytes) -> None:
        pool = self._vips.pop(vip, None)
        if pool is not None:
            self._stale_backends |= set(pool.members)

    def _backend_elements(self, vip: bytes) -> dict[bytes, bytes]:
        pool = self._vips.get(vip)
        return _slot_elements(vip, pool.owners) if pool is not None else {}

    def set_ports(self, ports: Mapping[tuple[str, int], PublishedPort]) -> Changes:
        """Replaces all published ports of the network, and returns the changes for the nftables map.

        ``ports`` is keyed by (protocol, published port number).
        """
        before = self._published_elements()
        for key in self._published.keys() - ports.keys():
            self._drop_port(key)
        for key, port in ports.items():
            self._assign_port(key, port)
        self.ports = dict(ports)
        return {ROUTER_PUBLISHED: (before, self._published_elements())}

    def put_port(self, port: PublishedPort) -> Changes:
        """Adds or replaces one published port, and returns the changes for the nftables map."""
        key = (port.protocol, port.published)
        before = self._port_elements(key)
        self._assign_port(key, port)
        self.ports[key] = port
        return {ROUTER_PUBLISHED: (before, self._port_elements(key))}

    def remove_port(self, key: tuple[str, int]) -> Changes:
        """Removes the published port with this (protocol, number), if any. Returns the changes for the nftables map."""
        before = self._port_elements(key)
        if self.ports.pop(key, None) is not None:
            self._drop_port(key)
            return {ROUTER_PUBLISHED: (before, {})}
        return {}

    def _drop_port(self, key: tuple[str, int]) -> None:
        self._stale_backends |= set(self._published.pop(key).members)
        self._redirect(*key)

    def _redirect(self, protocol: str, published: int) -> None:
        if protocol == "udp":
            self.redirected_ports.add(published)

    def leads_to(self, key: tuple[str, int], backend: bytes, target: int) -> bool:
        """Returns whether the published port ``key`` currently forwards to port ``target`` of ``backend``."""
        current = self._published.get(key)
        return current is not None and current.targets.get(backend) == target

    def _assign_port(self, key: tuple[str, int], port: PublishedPort) -> None:
        is_ipv6 = self._family is not IPV4
        members = self._pack_sorted(text for text in port.endpoints if (":" in text) == is_ipv6)
        previous = self._published.get(key)
        learned = self._learned.get(port_words(*key), ())
        owners = _next_owners(previous, members, learned)
        if previous is not None:
            self._stale_backends |= set(previous.members) - set(members)
        old = self.ports.get(key, port)
        if (old.service_id, old.target, old.other_targets) != (port.service_id, port.target, port.other_targets):
            self._redirect(*key)
        others = {parse_address(each.address, "endpoint"): each.port for each in port.other_targets}
        targets = {member: others.get(member, port.target) for member in members}
        self._published[key] = BackendPool(owners, members, targets=targets)

    def _port_elements(self, key: tuple[str, int]) -> dict[bytes, bytes]:
        if key not in self._published:
            return {}
        pool = self._published[key]
        data = {address: address + port_word(target) for address, target in pool.targets.items()}
        elements = _slot_elements(port_words(*key), pool.owners)
        return {element: data[address] for element, address in elements.items()}

    def _published_elements(self) -> dict[bytes, bytes]:
        return {element: data for key in self._published for element, data in self._port_elements(key).items()}

    def desired_elements(self) -> dict[str, dict[bytes, bytes]]:
        """Returns all elements that the load balancer's nftables sets and maps should contain, by set name."""
        backends: dict[bytes, bytes] = {}
        for service in self.services.values():
            backends.update(self._backend_elements(self._vip(service)))
        return {
            ROUTER_BACKENDS: backends,
            ROUTER_PUBLISHED: self._published_elements(),
            ROUTER_HAIRPIN: _hairpin_elements(address for address, uses in self._hairpin.items() if uses > 0),
        }

    def take_stale(self) -> set[bytes]:
        """Returns and forgets the backends that were removed since the last call, so their flows can be flushed.

        A backend is left out if another VIP or published port still uses it.
        """
        if not self._stale_backends:
            return set()
        stale = {address for address in self._stale_backends if address not in self._hairpin}
        self._stale_backends = set()
        return stale.difference(*(pool.members for pool in self._published.values()))

    def requeue_stale(self, backends: set[bytes]) -> None:
        """Puts removed backends back on the list that `take_stale` returns, so that their flush is retried."""
        self._stale_backends |= backends

    def oversubscribed_vips(self) -> list[str]:
        """Returns the VIPs that have more backends than load balancer slots, so that some backends get no traffic."""
        return [format_address(vip) for vip, pool in self._vips.items() if len(pool.members) > limits.SLOTS]


def _next_owners(previous: BackendPool | None, members: tuple[bytes, ...], learned: Sequence[bytes | None]) -> Owners:
    """Returns the backend for each slot after the backends of a VIP or port have changed to ``members``.

    A new pool starts from ``learned``, the assignments found in the kernel. There is a fast path for the one-for-one
    swaps of a rolling update.
    """
    if previous is None:
        return backend_shares.assign(learned, members)
    old, new = set(previous.members[: limits.SLOTS]), set(members[: limits.SLOTS])
    if len(old) == len(new):
        return backend_shares.transfer(previous.owners, sorted(old - new), sorted(new - old))
    return backend_shares.assign(previous.owners, members)


def _add_differences(
    prefix: bytes, old: Owners, new: Owners, before: dict[bytes, bytes], after: dict[bytes, bytes]
) -> None:
    """Records the nftables elements of the slots whose backend differs between ``old`` and ``new``.

    The old elements are added to ``before``, and the new elements to ``after``. Each key starts with ``prefix``.
    """
    if old is new:
        return
    for slot, (was, now) in enumerate(zip(old, new, strict=True)):
        if was != now:
            key = prefix + _SLOT_WORDS[slot]
            if was is not None:
                before[key] = was
            if now is not None:
                after[key] = now


def _slot_elements(prefix: bytes, owners: Owners) -> dict[bytes, bytes]:
    return {prefix + word: owner for word, owner in zip(_SLOT_WORDS, owners, strict=True) if owner is not None}


def _hairpin_elements(backends: Iterable[bytes]) -> dict[bytes, bytes]:
    return {address + address: b"" for address in backends}
