"""The names of HAProxy's maps, and the agent's copy of a map.

Maps are HAProxy's key-value tables. They contain the routes and the other settings that change without a reload.
"""

from collections.abc import Collection, Iterable, Mapping
from typing import Final

from orch_agent.ingress.runtime_api import RuntimeApi

#: Maps ``HOST/PATH/`` to an `orch_agent.ingress.route_entry.RouteEntry`. The longest matching key wins.
ROUTES_MAP: Final = "routes.map"
#: Lists the hosts that have routes. Wildcard routes never apply to these hosts, even for paths that have no route.
HOSTS_MAP: Final = "hosts.map"
#: Contains the access rules; see `orch_agent.ingress.access_rules.entries`. The longest matching key wins. The file
#: keeps its old name, because a running proxy identifies the map by that name.
ACCESS_RULES_MAP: Final = "guards.map"
#: Contains the redirects, headers and rate limits; see `orch_agent.ingress.web_rules`. The longest matching key wins.
WEB_RULES_MAP: Final = "web_rules.map"
#: Has three kinds of entries for each backend with sticky sessions, where NAME and VALUE are those of the cookie:
#: ``BACKEND`` to ``NAME@BACKEND``, ``VALUE@BACKEND`` to a server, and ``SERVER/NAME@BACKEND`` to that server's cookie.
STICKY_MAP: Final = "sticky.map"
SETTINGS_MAP: Final = "settings.map"
TRUSTED_MAP: Final = "trusted.map"
#: Lists the backends without an enabled server, whose requests are queued. HAProxy's own count of servers is
#: unsuitable: it does not change atomically with the load balancing, and a request in between gets 503.
#: The file keeps its older name, because the agent also edits the map of a proxy that an earlier version started.
QUEUE_MAP: Final = "holding.map"
#: The values in the queue map. With DRAINING, requests wait twice as long as with EMPTY, because a replacement may have
#: to wait for a draining task. With STOPPED, the service is stopped and requests are answered at once.
EMPTY, DRAINING, STOPPED = "empty", "draining", "stopped"
#: All maps, in the order in which their files are written. Rules are saved before the route that refers to them.
MAPS: Final = (ACCESS_RULES_MAP, WEB_RULES_MAP, SETTINGS_MAP, TRUSTED_MAP, STICKY_MAP, ROUTES_MAP, HOSTS_MAP, QUEUE_MAP)
#: How long unused rules stay in their map. A request that has just read a route's previous entry must still find the
#: rules that the entry refers to.
_KEEP_S: Final = 1.0


class Map:
    """The agent's copy of one map of a running HAProxy. Each change is applied to both the copy and HAProxy."""

    def __init__(self, api: RuntimeApi, name: str) -> None:
        self._api = api
        self._name = name
        self.entries: dict[str, str] = {}
        #: Whether the process has this map. If its configuration is too old, only the file is changed, for the next
        #: process.
        self.exists = False
        self.is_saved = False

    async def read(self) -> None:
        """Replaces the copy with the entries that HAProxy has, and records in `exists` whether HAProxy has the map."""
        entries = await self._api.map_entries(self._name)
        self.exists = entries is not None
        self.entries = entries or {}

    async def set(self, key: str, value: str | None) -> None:
        """Adds or changes a map entry, or removes it if `value` is None."""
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
        """Makes the map equal to `entries`: sets them in order, and then removes all other keys."""
        for key in [*entries, *(self.entries.keys() - entries.keys())]:
            await self.set(key, entries.get(key))

    async def add_many(self, entries: Mapping[str, str]) -> None:
        """Adds entries to the map in order, in batches. Their keys must not exist yet."""
        if self.exists:
            await self._api.add_entries(self._name, entries)
        self.entries |= entries
        self.is_saved = False

    async def remove_many(self, keys: Collection[str]) -> None:
        """Removes these keys from the map atomically, by replacing the whole map."""
        if not keys:
            return
        for key in keys:
            del self.entries[key]
        if self.exists:
            await self._api.replace_map(self._name, self.entries)
        self.is_saved = False


class UnusedRules:
    """Finds the entries in the map of access rules or of web rules that no route refers to any more.

    Each key in those maps starts with the ID of its rules and a slash.
    """

    def __init__(self) -> None:
        #: Whether the map may contain unused rules. Set it when a route stops referring to its rules.
        self.may_exist = True
        self._since_s: dict[str, float] = {}

    def expired(self, keys: Iterable[str], in_use: Iterable[str], now_s: float) -> list[str]:
        """Returns the map keys of the rules that have been unused for at least `_KEEP_S`.

        Args:
            keys: all keys in the map.
            in_use: the IDs of the rules that routes refer to.
            now_s: the current time on the monotonic clock.
        """
        if not self.may_exist:
            return []
        used = set(in_use)
        names = {key: key.partition("/")[0] for key in keys}
        self._since_s = {name: self._since_s.get(name, now_s) for name in set(names.values()) - used}
        self.may_exist = bool(self._since_s)
        return [key for key, name in names.items() if now_s - self._since_s.get(name, now_s) >= _KEEP_S]
