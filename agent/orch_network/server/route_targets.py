"""Maps ports of the routers to the tasks that HAProxy uses. See "From the proxy to a task" in docs/routes.md."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from orch_network import limits
from orch_network.addresses import IPV4, family_of, format_address, parse_address
from orch_network.datapath.address_family import FamilyState
from orch_network.datapath.router import Router
from orch_network.datapath.rules import port_word, port_words
from orch_network.errors import InvalidRequest, NetworkLimitExceeded
from orch_network.fields import Fields
from orch_network.host.node import HostNetwork
from orch_network.protocol import RouteTarget, read_route_target
from orch_network.store import DesiredStateStore

_KIND: Final = "targets"
_SETTINGS: Final = "target-settings"
_FIRST_PORT, _LAST_PORT = 1024, 65535


@dataclass(frozen=True, slots=True)
class _Entry:
    """A target, and the address and port of its router that lead to it."""

    target: RouteTarget
    address: str
    port: int

    def __str__(self) -> str:
        is_ipv4 = family_of(parse_address(self.address, "address")) is IPV4
        return f"{self.address}:{self.port}" if is_ipv4 else f"[{self.address}]:{self.port}"


class RouteTargets:
    """The targets of all services.

    Ports are unique on the node and are handed out in turn, so that a server which HAProxy still has leads nowhere
    rather than to another task.
    """

    def __init__(self, store: DesiredStateStore, node: HostNetwork, routers: Mapping[str, Router]) -> None:
        self._store = store
        self._node = node
        self._routers = routers
        self._entries: dict[str, tuple[_Entry, ...]] = {}
        self._used_ports: set[int] = set()
        self._last_port = _LAST_PORT
        self._user_id = 0

    def restore(self) -> None:
        """Loads the targets at startup, after the routers. The next reconciliation applies them."""
        for settings in self._store.load(_SETTINGS, _read_settings):
            self._last_port, self._user_id = settings
            self._node.allow_route_user(self._user_id, apply=False)
        for service_id, entries in self._store.load(_KIND, _read_entries):
            self._entries[service_id] = entries
            self._used_ports.update(entry.port for entry in entries)
            for state, elements in self._elements(entries).items():
                state.route_elements.update(elements)

    def replace(self, service_id: str, targets: Sequence[RouteTarget], user_id: int) -> list[str]:
        """Replaces a service's targets, and returns the address and port of each, or "" if its task is unknown."""
        user_id = user_id if targets else self._user_id  # without targets, HAProxy may not be running
        before, settings = self._entries.get(service_id, ()), (self._last_port, self._user_id)
        if len(self._used_ports) - len(before) + len(targets) > limits.MAX_ROUTE_TARGETS:
            raise NetworkLimitExceeded(f"routes can reach at most {limits.MAX_ROUTE_TARGETS} ports of tasks")
        known = {(entry.target.task_id, entry.target.port): entry for entry in before}
        found = [self._entry(target, known.get((target.task_id, target.port))) for target in targets]
        if (self._last_port, user_id) != settings:
            self._store.save(_SETTINGS, "node", {"last_port": self._last_port, "user_id": user_id})
            self._user_id = user_id
        self._node.allow_route_user(user_id)
        self._set(service_id, tuple(entry for entry in found if entry))
        return [str(entry or "") for entry in found]

    def retain(self, service_ids: Collection[str]) -> None:
        """Removes the targets of all services except the given ones."""
        for service_id in self._entries.keys() - service_ids:
            self._set(service_id, ())

    def _entry(self, target: RouteTarget, known: _Entry | None) -> _Entry | None:
        router = self._routers.get(target.network_id)
        if router is None or (known is not None and self._state(known) is not None):
            return known
        state = router.state_for(parse_address(target.address, "address"))
        if state is None:
            raise InvalidRequest(f"task {target.task_id}: {target.address} is not in {router.subnets}")
        while True:
            self._last_port = self._last_port + 1 if self._last_port < _LAST_PORT else _FIRST_PORT
            if self._last_port not in self._used_ports:
                return _Entry(target, format_address(state.route_address), self._last_port)

    def _state(self, entry: _Entry) -> FamilyState | None:
        """Returns the part of a router that serves an entry. Its network may have left the node since."""
        router = self._routers.get(entry.target.network_id)
        state = router.state_for(parse_address(entry.target.address, "address")) if router else None
        return state if state and format_address(state.route_address) == entry.address else None

    def _elements(self, entries: Sequence[_Entry]) -> dict[FamilyState, dict[bytes, bytes]]:
        elements: dict[FamilyState, dict[bytes, bytes]] = {}
        for entry in entries:
            if (state := self._state(entry)) is not None:
                task = parse_address(entry.target.address, "address") + port_word(entry.target.port)
                elements.setdefault(state, {})[port_words("tcp", entry.port)] = task
        return elements

    def _set(self, service_id: str, entries: tuple[_Entry, ...]) -> None:
        before = self._entries.get(service_id, ())
        if not entries:
            self._store.remove(_KIND, service_id)
            self._entries.pop(service_id, None)
        elif entries != before:
            self._store.save(_KIND, service_id, {"service_id": service_id, "entries": entries})
            self._entries[service_id] = entries
        self._used_ports.difference_update(entry.port for entry in before)
        self._used_ports.update(entry.port for entry in entries)
        old, new = self._elements(before), self._elements(entries)
        for state in old.keys() | new.keys():
            state.change_routes(old.get(state, {}).keys(), new.get(state, {}))


def _read_settings(value: object) -> tuple[int, int]:
    fields = Fields(value, "stored settings")
    return fields.integer("last_port", _FIRST_PORT, _LAST_PORT), fields.integer("user_id", 0, limits.MAX_USER_ID)


def _read_entries(value: object) -> tuple[str, tuple[_Entry, ...]]:
    fields = Fields(value, "stored targets")
    return fields.identifier("service_id"), fields.objects("entries", limits.MAX_ROUTE_TARGETS, _read_entry)


def _read_entry(value: object, where: str) -> _Entry:
    fields = Fields(value, where)
    port = fields.integer("port", _FIRST_PORT, _LAST_PORT)
    return _Entry(fields.value("target", read_route_target), fields.text("address"), port)
