"""Maintains the HAProxy maps that lead a request to its backend: those of routes, hosts, access and web rules.

The maps are changed in an order that never exposes a host with access rules, either through its own route or through a
wildcard route.
"""

import time
from collections import Counter
from collections.abc import Mapping

from orch_agent.ingress import access_rules, web_rules
from orch_agent.ingress.desired import RouteKey
from orch_agent.ingress.maps import ACCESS_RULES_MAP, HOSTS_MAP, ROUTES_MAP, WEB_RULES_MAP, Map, UnusedRules
from orch_agent.ingress.route_entry import RouteEntry
from orch_proto.dispatcher_pb2 import ServiceEndpoints
from orch_proto.types_pb2 import Route
from orch_support import loggers

log = loggers.get("ingress")


def _map_key(key: RouteKey) -> str:
    return f"{key.host}{key.path}/"


class RouteTable:
    """Adds, changes and removes the routes of one HAProxy process, together with their hosts and access rules."""

    def __init__(self, maps: Mapping[str, Map]) -> None:
        self._routes = maps[ROUTES_MAP]
        self._hosts = maps[HOSTS_MAP]
        self._access_rules = maps[ACCESS_RULES_MAP]
        self._unused_access_rules = UnusedRules()
        self._web_rules = maps[WEB_RULES_MAP]
        self._unused_web_rules = UnusedRules()
        self._routes_of_host: Counter[str] = Counter()
        self._reserved_hosts: set[str] = set()

    async def take_over(self) -> dict[str, RouteKey]:
        """Initialises the table from the maps that were read from HAProxy, and returns the routes by backend name."""
        found = {}
        for key, text in self._routes.entries.items():
            entry = RouteEntry.parse(text)
            host = key.partition("/")[0]
            found[entry.backend] = RouteKey(entry.service_id, host, key[len(host) : -1])
            self._routes_of_host[host] += 1
        # Hosts without a route are left over from an interrupted change, and stay reserved for now.
        self._reserved_hosts = self._hosts.entries.keys() - self._routes_of_host.keys()
        for host in self._routes_of_host:
            await self._set_host(host)
        return found

    def can_serve(self, service: ServiceEndpoints, host: str) -> bool:
        """Returns whether this HAProxy process can safely serve a host.

        It cannot if the host has access rules and the process runs an old configuration that does not enforce them.
        """
        return host not in service.protected_hosts or self._access_rules.exists

    async def set_route(self, key: RouteKey, backend: str, route: Route, service: ServiceEndpoints) -> None:
        """Adds or changes a route so that it leads to `backend`, and applies its web rules and access rules."""
        entry = RouteEntry(
            backend=backend,
            service_id=key.service_id,
            redirect=route.redirect,
            prefix_to_strip=key.path if route.strip_path else "",
            has_own_certificate=str(bool(route.certificate_id)),
            hsts=f"max-age={route.hsts_s}" if route.HasField("hsts_s") else "",
            web_rules_id=await self._add_web_rules(route, service),
        )
        old = self._entry(key)
        if old is None:
            self._routes_of_host[key.host] += 1
        elif old.web_rules_id not in ("", entry.web_rules_id):
            self._unused_web_rules.may_exist = True
        await self._set_entry(key, entry, service)
        await self._set_host(key.host)

    async def _add_web_rules(self, route: Route, service: ServiceEndpoints) -> str:
        """Adds a route's web rules to their map unless it has them, and returns their ID, or "" if there are none."""
        rules = web_rules.WebRules.of(route, service.routes)
        rules_id = rules.id
        if rules_id and web_rules.main_key(rules_id) not in self._web_rules.entries:
            try:
                entries = rules.entries()
            except ValueError as error:
                log.warning("ingress.web_rules_invalid", host=route.host, why=str(error), then="ignoring them")
                return ""
            await self._web_rules.add_many(entries)
        return rules_id

    async def set_access_rules(self, key: RouteKey, backend: str, service: ServiceEndpoints) -> None:
        """Updates only the access rules of an existing route. Does nothing if the route does not lead to `backend`."""
        entry = self._entry(key)
        if entry is not None and entry.backend == backend:
            await self._set_entry(key, entry, service)

    async def remove_route(self, key: RouteKey, backend: str) -> None:
        """Removes a route from HAProxy's maps, unless the route now leads to a different backend.

        If the host has access rules, it stays reserved until `release_hosts`, so that no wildcard route serves it.
        """
        entry = self._entry(key)
        if entry is None or entry.backend != backend:
            return
        await self._routes.set(_map_key(key), None)
        self._routes_of_host[key.host] -= 1
        if not self._routes_of_host[key.host]:
            del self._routes_of_host[key.host]
        if entry.web_rules_id:
            self._unused_web_rules.may_exist = True
        if entry.rules_id:
            self._unused_access_rules.may_exist = True
            self._reserved_hosts.add(key.host)
        await self._set_host(key.host)

    async def reserve_host(self, host: str) -> None:
        """Keeps wildcard routes from serving a host with access rules while the host's own routes change.

        The reservation lasts until `release_hosts`.
        """
        self._reserved_hosts.add(host)
        await self._set_host(host)

    async def release_hosts(self) -> None:
        """Ends all reservations of hosts, so that wildcard routes serve the hosts that have no route of their own.

        Call it once the changes of all services have been applied.
        """
        while self._reserved_hosts:
            await self._set_host(self._reserved_hosts.pop())

    async def remove_unused_rules(self) -> None:
        """Removes the access rules and web rules that no route has referred to for a short grace period."""
        in_use = (RouteEntry.parse(text).rules_id for text in self._routes.entries.values())
        await self._access_rules.remove_many(
            self._unused_access_rules.expired(self._access_rules.entries, in_use, time.monotonic())
        )
        in_use = (RouteEntry.parse(text).web_rules_id for text in self._routes.entries.values())
        await self._web_rules.remove_many(
            self._unused_web_rules.expired(self._web_rules.entries, in_use, time.monotonic())
        )

    def _entry(self, key: RouteKey) -> RouteEntry | None:
        text = self._routes.entries.get(_map_key(key))
        return RouteEntry.parse(text) if text else None

    async def _set_entry(self, key: RouteKey, entry: RouteEntry, service: ServiceEndpoints) -> None:
        """Writes a route's entry to the routes map, completed with its owner and the ID of its host's access rules.

        The access rules are added to their own map first, so that the entry never refers to missing rules.
        """
        rules_id = access_rules.rules_id(service, key.host)
        if rules_id and access_rules.main_key(rules_id) not in self._access_rules.entries:
            entries = access_rules.entries(rules_id, service.protected_hosts[key.host])
            if not entries:
                log.warning("ingress.access_rules_invalid", host=key.host, then="denying all requests")
            await self._access_rules.add_many(entries)
        old = self._entry(key)
        if old is not None and old.rules_id not in ("", rules_id):
            self._unused_access_rules.may_exist = True
        entry = entry._replace(
            owner=access_rules.owner_digest(service.route_owner),
            rules_id=rules_id,
            service_protection=access_rules.of_service(service),
        )
        await self._routes.set(_map_key(key), entry.text)

    async def _set_host(self, host: str) -> None:
        is_known = host in self._routes_of_host or host in self._reserved_hosts
        await self._hosts.set(host, "on" if is_known else None)
