"""Lets HAProxy on the host reach tasks, by forwarding a separate port of a router to each task port that routes use."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Annotated, Final, override

from msgspec import Meta, Struct

from orch_network import limits
from orch_network.addresses import IPV4, family_of, format_address, parse_address
from orch_network.datapath.address_family import FamilyState
from orch_network.datapath.router import Router
from orch_network.datapath.rules.sets import port_word, port_words
from orch_network.errors import InvalidRequest, NetworkLimitExceeded
from orch_network.fields import Id, Text, UserId, read
from orch_network.host.node import HostNetwork
from orch_network.protocol import RouteTarget
from orch_network.store import DesiredStateStore
from orch_network.validation import check_route_target

_KIND: Final = "target"
_SETTINGS: Final = "target-settings"
_FIRST_PORT, _LAST_PORT = 1024, 65535
_RouterPort = Annotated[int, Meta(ge=_FIRST_PORT, le=_LAST_PORT)]


class _Settings(Struct, frozen=True):
    last_port: _RouterPort
    user_id: UserId


class _Entry(Struct, frozen=True):
    """A task port that HAProxy uses, with the router address and port to which HAProxy connects to reach it."""

    service_id: Id
    target: RouteTarget
    address: Text
    port: _RouterPort

    @override
    def __str__(self) -> str:
        is_ipv4 = family_of(parse_address(self.address, "address")) is IPV4
        return f"{self.address}:{self.port}" if is_ipv4 else f"[{self.address}]:{self.port}"


class RouteTargets:
    """Assigns a port on a router to each task port that HAProxy must reach, and installs the forwarding for it.

    The ports are unique on the node and are allocated round-robin, so a released port is not reused soon. If HAProxy
    still has an outdated server entry, its connections therefore fail instead of reaching a different task.
    """

    def __init__(self, store: DesiredStateStore, node: HostNetwork, routers: Mapping[str, Router]) -> None:
        self._store = store
        self._node = node
        self._routers = routers
        #: The entries, by service ID and then by (task ID, task port).
        self._entries: dict[str, dict[tuple[str, int], _Entry]] = {}
        self._used_ports: set[int] = set()
        self._last_port = _LAST_PORT
        self._user_id = 0

    def restore(self) -> None:
        """Loads the stored mappings from router ports to tasks at startup. Call it after the routers are restored.

        The next reconciliation applies the mappings to the kernel.
        """
        for settings in self._store.load(_SETTINGS, _read_settings):
            self._last_port = settings.last_port
            self._user_id = settings.user_id
            self._node.allow_route_user(self._user_id, apply=False)
        for entry in self._store.load(_KIND, _read_entry):
            self._entries.setdefault(entry.service_id, {})[entry.target.key] = entry
            self._used_ports.add(entry.port)
            for state, elements in self._elements([entry]).items():
                state.route_elements.update(elements)

    def change(
        self, service_id: str, targets: Sequence[RouteTarget], removed: Sequence[RouteTarget] | None, user_id: int
    ) -> list[str]:
        """Updates the task ports of one service that HAProxy can reach, and returns the address to connect to for each.

        Args:
            service_id: The service that the tasks belong to.
            targets: The task ports to add or keep.
            removed: The task ports to remove. None removes all that are not in ``targets``.
            user_id: HAProxy's UID, the only user that may connect to the returned addresses.

        Returns:
            "ADDRESS:PORT" on a router for each of ``targets``, or "" if the target is new and its network is not on
            this node.

        Raises:
            InvalidRequest: A target's address is outside its network.
            NetworkLimitExceeded: The node would have too many targets.
        """
        known = self._entries.get(service_id, {})
        saved_settings = _Settings(self._last_port, self._user_id)
        given = {target.key: target for target in targets}
        if removed is None:
            gone = known.keys() - given.keys()
        else:
            gone = {target.key for target in removed if target.key in known}.difference(given)
        if not given and len(gone) == len(known):
            user_id = self._user_id  # keep the stored UID, because HAProxy may not be running without targets
        new_count = sum(key not in known for key in given)
        if len(self._used_ports) - len(gone) + new_count > limits.MAX_ROUTE_TARGETS:
            raise NetworkLimitExceeded(f"routes can reach at most {limits.MAX_ROUTE_TARGETS} ports of tasks")
        found = {key: self._entry(service_id, target, known.get(key)) for key, target in given.items()}
        settings = _Settings(self._last_port, user_id)
        if settings != saved_settings:
            self._store.save(_SETTINGS, "node", settings)
            self._user_id = user_id
            self._node.allow_route_user(user_id)
        self._set(service_id, dict.fromkeys(gone) | found)
        return [str(found[target.key] or "") for target in targets]

    def retain(self, service_ids: Collection[str]) -> None:
        """Removes HAProxy's access to the tasks of all services except the given ones."""
        for service_id in self._entries.keys() - service_ids:
            self._set(service_id, dict.fromkeys(self._entries[service_id]))

    def _entry(self, service_id: str, target: RouteTarget, known: _Entry | None) -> _Entry | None:
        """Returns the router address and port through which HAProxy reaches a target, allocating a port if necessary.

        The existing entry ``known`` is reused if it is still valid. If the target's network is not on this node,
        ``known`` is returned as it is, and may be None.
        """
        router = self._routers.get(target.network_id)
        if router is None:
            return known  # a request may omit the network of a target that is already known
        if known is not None and self._state(known) is not None:
            return known
        state = router.state_for(parse_address(target.address, "address"))
        if state is None:
            raise InvalidRequest(f"task {target.task_id}: {target.address} is not in {router.subnets}")
        while True:
            self._last_port = self._last_port + 1 if self._last_port < _LAST_PORT else _FIRST_PORT
            if self._last_port not in self._used_ports:
                return _Entry(service_id, target, format_address(state.route_address), self._last_port)

    def _state(self, entry: _Entry) -> FamilyState | None:
        """Returns the IPv4 or IPv6 state of the router that forwards an entry's port to its task.

        Returns None if the entry is outdated, because its network has left this node or now has another uplink.
        """
        router = self._routers.get(entry.target.network_id)
        if router is None:
            return None
        state = router.state_for(parse_address(entry.target.address, "address"))
        if state is None or format_address(state.route_address) != entry.address:
            return None
        return state

    def _elements(self, entries: Sequence[_Entry]) -> dict[FamilyState, dict[bytes, bytes]]:
        elements: dict[FamilyState, dict[bytes, bytes]] = {}
        for entry in entries:
            if (state := self._state(entry)) is not None:
                task = parse_address(entry.target.address, "address") + port_word(entry.target.port)
                elements.setdefault(state, {})[port_words("tcp", entry.port)] = task
        return elements

    def _set(self, service_id: str, changes: Mapping[tuple[str, int], _Entry | None]) -> None:
        """Saves changes to a service's route targets, and updates the routers' nftables maps to match.

        ``changes`` maps (task ID, port) to the new entry, or to None to remove the entry.
        """
        known = self._entries.setdefault(service_id, {})
        before = [known[key] for key in changes if key in known]
        entries = [entry for entry in changes.values() if entry is not None]
        for key, entry in changes.items():
            task_id, port = key
            name = f"{service_id}+{task_id}+{port}"
            if entry is None:
                self._store.remove(_KIND, name)
                known.pop(key, None)
            elif entry != known.get(key):
                self._store.save(_KIND, name, entry)
                known[key] = entry
        if not known:
            del self._entries[service_id]
        self._used_ports.difference_update(entry.port for entry in before)
        self._used_ports.update(entry.port for entry in entries)
        old, new = self._elements(before), self._elements(entries)
        for state in old.keys() | new.keys():
            state.change_routes(old.get(state, {}).keys(), new.get(state, {}))


def _read_settings(value: object) -> _Settings:
    return read(value, _Settings, "stored settings")


def _read_entry(value: object) -> _Entry:
    entry = read(value, _Entry, "stored target")
    check_route_target(entry.target, "stored target")
    return entry
