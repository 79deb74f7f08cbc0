"""HAProxy's maps, which hold whatever changes without a reload, and the agent's copy of them."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final

from orch_agent.ingress.runtime_api import RuntimeApi

#: ``HOST/PATH/`` to an `orch_agent.ingress.route_entry.RouteEntry`. The longest key wins.
ROUTES_MAP: Final = "routes.map"
#: The routed hosts. A wildcard does not apply to them, whatever their paths.
HOSTS_MAP: Final = "hosts.map"
#: See `orch_agent.ingress.access_rules.entries`. The longest key wins.
#: The file keeps its old name, which a running proxy knows it by.
ACCESS_RULES_MAP: Final = "guards.map"
#: For each sticky backend: ``BACKEND`` to ``NAME@BACKEND`` with its cookie's name, ``VALUE@BACKEND`` to a server,
#: and ``SERVER/NAME@BACKEND`` to that server's cookie.
STICKY_MAP: Final = "sticky.map"
SETTINGS_MAP: Final = "settings.map"
TRUSTED_MAP: Final = "trusted.map"
#: The backends without an enabled server, whose requests are queued. HAProxy's own count of servers will not do: it
#: changes a moment apart from the balancer, and a request in between gets 503.
#: The file keeps its older name, because the agent also edits the map of a proxy that an earlier version started.
QUEUE_MAP: Final = "holding.map"
#: Its values. A replacement may have to wait for a draining task, so requests then wait twice as long.
#: Those for a stopped service are answered at once.
EMPTY, DRAINING, STOPPED = "empty", "draining", "stopped"
#: The files are written in this order, so access rules are saved before the route that names them.
MAPS: Final = (ACCESS_RULES_MAP, SETTINGS_MAP, TRUSTED_MAP, STICKY_MAP, ROUTES_MAP, HOSTS_MAP, QUEUE_MAP)


class Map:
    """One map of a running HAProxy."""

    def __init__(self, api: RuntimeApi, name: str) -> None:
        self._api = api
        self._name = name
        self.entries: dict[str, str] = {}
        #: False if the process has an older configuration. Only the file then changes, for the next process.
        self.exists = False
        self.is_saved = False

    async def read(self) -> None:
        """Reads the entries from HAProxy."""
        entries = await self._api.map_entries(self._name)
        self.exists = entries is not None
        self.entries = entries or {}

    async def set(self, key: str, value: str | None) -> None:
        """Adds or changes an entry. None removes it."""
        if self.entries.get(key) == value:
            return
        if value is None:
            await self._send(f"del map {self._name} {key}")
            del self.entries[key]
        else:
            verb = "set" if key in self.entries else "add"
            await self._send(f"{verb} map {self._name} {key} {value}")
            self.entries[key] = value
        self.is_saved = False

    async def _send(self, command: str) -> None:
        if self.exists:
            await self._api.do(command)

    async def set_all(self, entries: Mapping[str, str]) -> None:
        """Sets these entries in order, and then removes the others."""
        for key in [*entries, *(self.entries.keys() - entries.keys())]:
            await self.set(key, entries.get(key))

    async def add_many(self, entries: Mapping[str, str]) -> None:
        """Adds new entries in order."""
        if self.exists:
            await self._api.add_entries(self._name, entries)
        self.entries |= entries
        self.is_saved = False

    async def remove_many(self, keys: Collection[str]) -> None:
        """Removes entries in one step."""
        if not keys:
            return
        for key in keys:
            del self.entries[key]
        if self.exists:
            await self._api.replace_map(self._name, self.entries)
        self.is_saved = False
