"""Changes one running HAProxy by differences, and keeps its files equal to what it has accepted.

The driver starts by reading HAProxy's state, and lasts as long as its connection. After any failure, a new driver
reads the state again. Since the files hold only what HAProxy has accepted, it can always restart from them.

HAProxy can add servers at run time, but new backends need a reload. So it starts with spare backends, and each route
takes a free one. A server or a backend that is no longer wanted is draining: it stays until its requests have ended.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final, Protocol

from orch_agent.errors import LinkRefused
from orch_agent.ingress import config, desired, sticky
from orch_agent.ingress.certificate_list import CertificateList
from orch_agent.ingress.connections import abort_connections
from orch_agent.ingress.dead_tasks import DeadTasks
from orch_agent.ingress.desired import RouteKey, ServerKey
from orch_agent.ingress.dropped import DROPPED, count_dropped, with_dropped_as_errors
from orch_agent.ingress.maps import DRAINING, EMPTY, HOSTS_MAP, MAPS, QUEUE_MAP, ROUTES_MAP, STICKY_MAP, STOPPED, Map
from orch_agent.ingress.process import HaproxyFiles
from orch_agent.ingress.reports import COUNTERS, FAILED_CALLS, TIME_COUNTERS, Sample
from orch_agent.ingress.route_table import RouteTable
from orch_agent.ingress.runtime_api import RuntimeApi
from orch_agent.network.route_endpoints import RouteEndpoint
from orch_model.ingress.syntax import is_valid_host
from orch_proto import defaults
from orch_proto import dispatcher_pb2 as dispatcher
from orch_proto.types_pb2 import Route
from orch_support import loggers

log = loggers.get("ingress")
_ROUTE_ROW: Final = "BACKEND"
_OPEN_REQUESTS: Final = "scur"
_COLUMNS: Final = (*COUNTERS, _OPEN_REQUESTS)
#: Stands for the service of a route that was removed before this driver started.
_UNKNOWN_SERVICE: Final = ""


class RouteNetwork(Protocol):
    """Connects HAProxy to the tasks; see `orch_agent.network.route_endpoints.RoutedTasks`."""

    haproxy_user_id: int
    lost_nodes: frozenset[str]

    def route_endpoints(self, service_id: str) -> Sequence[RouteEndpoint]:
        """Returns the tasks of a service that may get new requests."""

    async def set_route_targets(
        self, service_id: str, targets: Collection[tuple[str, int]]
    ) -> dict[tuple[str, int], str]:
        """Replaces the (task ID, port) pairs of a service that HAProxy can connect to, and returns their addresses."""

    async def reserve_sources(self, network_ids: Collection[str]) -> Collection[str]:
        """Returns the addresses from which the tasks of these networks connect. No other network gets them."""

    async def release_sources(self) -> None:
        """Gives up the addresses that the latest `reserve_sources` has not returned."""


@dataclass(slots=True)
class Server:
    """A server that exists in HAProxy."""

    address: str
    #: 0 while it is disabled.
    weight: int = 0


@dataclass(slots=True)
class Backend:
    """A backend that has a route, or still has servers or requests."""

    name: str
    #: None if the route was removed before this driver started.
    route: RouteKey | None = None
    servers: dict[ServerKey, Server] = field(default_factory=dict)
    #: The servers that are to be deleted.
    draining: set[ServerKey] = field(default_factory=set)
    #: The tasks that stop as soon as they have no connections.
    stopping: Collection[str] = ()
    #: Whether a user has stopped its service.
    is_stopped: bool = False
    dead: DeadTasks = field(default_factory=DeadTasks)
    #: When the route was removed, on the monotonic clock, or None.
    removed_at_s: float | None = None


def _ports(
    route: Route, endpoints: Sequence[RouteEndpoint], service: dispatcher.ServiceEndpoints
) -> dict[RouteEndpoint, int]:
    """Returns the tasks that take a route's requests, with their ports."""
    ports = {endpoint: desired.port_of(route, endpoint, service) for endpoint in endpoints}
    return {endpoint: port for endpoint, port in ports.items() if port}


def _servers(
    service_id: str,
    service: dispatcher.ServiceEndpoints,
    route: Route,
    ports: Mapping[RouteEndpoint, int],
    addresses: Mapping[tuple[str, int], str],
) -> dict[ServerKey, Server]:
    """Returns a server for each of a route's tasks to which the network has given an address."""
    reachable = {task: port for task, port in ports.items() if (task.task_id, port) in addresses}
    weights = desired.weights(list(reachable), service.canary if service.HasField("canary") else None)
    servers = {}
    for task, port in reachable.items():
        key = ServerKey(service_id, task.task_id, task.spec_version, port, desired.speaks_h2c(route, task, service))
        servers[key] = Server(addresses[task.task_id, port], weights.get(task.task_id, 0))
    return servers


class Driver:
    """The state of one HAProxy process.

    Args:
        api: the connection to it.
        files: its files.
        network: provides the servers' addresses.
        counted: the counters that have been reported for this process, by backend and row.
        on_final: gets the last sample of each server and route.
    """

    def __init__(
        self,
        api: RuntimeApi,
        files: HaproxyFiles,
        network: RouteNetwork,
        counted: dict[tuple[str, str], Counter[str]],
        on_final: Callable[[Sample], None],
    ) -> None:
        self.api = api
        self._files = files
        self._network = network
        self._counted = counted
        self._on_final = on_final
        #: Whether the process takes no clients; see `config.preparing_config`.
        self.is_preparing = True
        #: The backends that are in use, by name, and the names of the others.
        self.backends: dict[str, Backend] = {}
        self.free: list[str] = []
        #: The backends of each service, including those of removed routes.
        self._by_service: dict[str, dict[str, Backend]] = {}
        #: The services that have a draining server or backend.
        self.draining: set[str] = set()
        self.maps = {name: Map(api, name) for name in MAPS}
        self.routes = RouteTable(self.maps)
        self.certificates = CertificateList(api, files)
        #: The keys that each backend has in the map of cookies.
        self._sticky_keys: dict[str, set[str]] = {}
        self._unsaved_backends: set[str] = set()

    async def read(self) -> None:
        """Reads the state from HAProxy."""
        self.is_preparing = (await self.api.info()).get("description") == config.PREPARING
        for each in self.maps.values():
            await each.read()
        await self.certificates.read()
        self._sticky_keys = sticky.keys_by_backend(self.maps[STICKY_MAP].entries)
        for name, route in (await self.routes.take_over()).items():
            self._use(name, route.service_id).route = route
        for state in await self.api.servers():
            if config.SUCCESSOR not in (state.backend, state.name):
                server = ServerKey.parse(state.name)
                self._use(state.backend, server.service_id).servers[server] = Server(state.address, state.weight)
        for (name, server_name), row in (await self.api.stat(_COLUMNS)).items():
            is_route_backend = server_name == _ROUTE_ROW and name != config.SUCCESSOR
            if not is_route_backend or name in self.backends:
                continue
            if row[_OPEN_REQUESTS] == "0":
                self.free.append(name)
            else:  # it queues requests for a removed route, which must not reach the next one's tasks
                self._use(name, _UNKNOWN_SERVICE).removed_at_s = time.monotonic()
                self.draining.add(_UNKNOWN_SERVICE)
        self._unsaved_backends = {*self.backends, *self.free}

    @property
    def services(self) -> set[str]:
        """The IDs of the services that have backends."""
        return self._by_service.keys() - {_UNKNOWN_SERVICE}

    def _use(self, name: str, service_id: str) -> Backend:
        backend = self.backends.setdefault(name, Backend(name))
        self._by_service.setdefault(service_id, {})[name] = backend
        return backend

    def save(self, extra_backends: int = 0) -> None:
        """Writes the files that have changed. Extra backends take effect with the next reload."""
        changed, self._unsaved_backends = self._unsaved_backends, set()
        count = len(self.backends) + len(self.free)
        changed.update(f"b{number}" for number in range(count, count + extra_backends))
        for name in changed:
            servers = self.backends.get(name, Backend(name)).servers
            enabled = [(key, each.address, each.weight) for key, each in servers.items() if each.weight]
            self._files.write(*config.backend_file(name, enabled))
        for name, changed_map in self.maps.items():
            if not changed_map.is_saved:
                self._files.write(name, config.lines_text(changed_map.entries))
                changed_map.is_saved = True
        self.certificates.save()

    # ---- routes and servers ------------------------------------------------------------------------

    async def apply_access_rules(self, services: Iterable[dispatcher.ServiceEndpoints]) -> None:
        """Applies access rules to the routes that HAProxy has. That needs no network, free backend or reload."""
        for service in services:
            for host in filter(is_valid_host, service.protected_hosts):
                await self.routes.reserve_host(host)
            for backend in self._by_service.get(service.service_id, {}).values():
                if backend.route and backend.route.host in service.protected_hosts:
                    await self._apply_access_rules_to_route(backend, backend.route, service)
        if not (self.maps[ROUTES_MAP].is_saved and self.maps[HOSTS_MAP].is_saved):
            self.save()
            await self.api.info()  # fails if HAProxy has just restarted, perhaps from the previous files

    async def _apply_access_rules_to_route(
        self, backend: Backend, route: RouteKey, service: dispatcher.ServiceEndpoints
    ) -> None:
        await self.routes.set_access_rules(route, backend.name, service)
        if not self.routes.can_serve(service, route.host):  # the requests wait for its successor
            await self._queue_requests(backend)
            for key, server in backend.servers.items():
                await self._set_server(backend, key, replace(server, weight=0))

    def missing_backends(self, routes: Collection[RouteKey], service_id: str) -> int:
        """Returns how many more backends a service needs for its routes."""
        return len(set(routes) - {backend.route for backend in self._by_service.get(service_id, {}).values()})

    async def set_service(
        self, service_id: str, routes: Mapping[RouteKey, Route], service: dispatcher.ServiceEndpoints
    ) -> bool:
        """Applies a service's routes and tasks. There must be enough free backends.

        Returns:
            False if the network refused its new tasks. It then keeps those of its tasks that HAProxy already has.
            Also False if HAProxy must reload before it can apply access rules.
        """
        present = {backend.route for backend in self._by_service.get(service_id, {}).values()}
        for key in routes.keys() - present:
            backend = self._use(self.free.pop(0), service_id)
            # HAProxy cannot reset the counters of the previous route.
            self._sample(backend, None, (await self._read_rows(backend.name))[backend.name, _ROUTE_ROW])
            backend.route = key
        endpoints = desired.valid_endpoints(self._network.route_endpoints(service_id))
        ports: dict[RouteKey | None, dict[RouteEndpoint, int]] = {
            key: _ports(route, endpoints, service)
            for key, route in routes.items()
            if not route.redirect and self.routes.can_serve(service, key.host)
        }
        wanted = [(each.task_id, port) for of_route in ports.values() for each, port in of_route.items()]
        stopping = {each.task_id for on in service.networks for each in on.silent if each.ends_streams}
        addresses = self._targets(service_id)
        is_complete = all(self.routes.can_serve(service, key.host) for key in routes)
        try:
            # The old targets stay until `remove_drained` has deleted their servers.
            addresses = await self._network.set_route_targets(service_id, [*addresses, *wanted])
        except LinkRefused as error:
            log.warning("ingress.tasks_refused", service=service_id, why=str(error))
            is_complete = False
        for backend in self._by_service.get(service_id, {}).values():
            route = routes.get(backend.route) if backend.route else None
            servers = _servers(service_id, service, route, ports.get(backend.route, {}), addresses) if route else {}
            backend.draining = backend.servers.keys() - servers.keys()
            backend.stopping = stopping
            backend.is_stopped = service.is_stopped
            await self._set_backend(backend, route, servers, service)
            task_ids = {key.task_id for key in backend.servers}
            backend.dead.update(task_ids, endpoints, service, self._network.lost_nodes, time.monotonic())
            await self._end_dead_requests(backend)
            if backend.draining or route is None:
                self.draining.add(service_id)
        return is_complete

    async def _set_backend(
        self,
        backend: Backend,
        route: Route | None,
        servers: Mapping[ServerKey, Server],
        service: dispatcher.ServiceEndpoints,
    ) -> None:
        """Changes a backend in an order in which every request either finds an enabled server or is queued."""
        # Servers are enabled before the route is added, and disabled after it is removed.
        if route is None:
            await self._set_route(backend, None, service)
        await self._set_cookies(backend, route, servers)
        has_servers = any(server.weight for server in servers.values())
        if not has_servers:
            await self._queue_requests(backend)
        enabled_first = sorted(servers, key=lambda key: not servers[key].weight)
        for key in enabled_first:
            await self._set_server(backend, key, servers[key])
        if has_servers:
            await self.maps[QUEUE_MAP].set(backend.name, None)
        await self._set_route(backend, route, service)
        for key in backend.draining:
            await self._set_server(backend, key, Server(backend.servers[key].address, weight=0))

    async def _set_cookies(self, backend: Backend, route: Route | None, servers: Mapping[ServerKey, Server]) -> None:
        enabled = (key for key, server in servers.items() if server.weight)
        entries = sticky.entries(backend.name, enabled) if route and route.sticky else {}
        obsolete = self._sticky_keys.get(backend.name, set()) - entries.keys()
        for key in (*entries, *obsolete):
            await self.maps[STICKY_MAP].set(key, entries.get(key))
        self._sticky_keys[backend.name] = set(entries)

    async def _queue_requests(self, backend: Backend) -> None:
        """Makes new requests wait. Afterwards, the last server can be disabled."""
        wait = DRAINING if backend.draining else EMPTY
        await self.maps[QUEUE_MAP].set(backend.name, STOPPED if backend.is_stopped else wait)
        if any(server.weight for server in backend.servers.values()):
            await self.api.ask("show fd 0")  # waits for all threads, one of which may just have let a request through

    def _targets(self, service_id: str) -> dict[tuple[str, int], str]:
        """Returns the addresses of a service's servers, by task ID and port."""
        backends = self._by_service.get(service_id, {}).values()
        return {(key.task_id, key.port): each.address for backend in backends for key, each in backend.servers.items()}

    async def _set_route(self, backend: Backend, route: Route | None, service: dispatcher.ServiceEndpoints) -> None:
        if route is not None:
            backend.removed_at_s = None
        elif not backend.removed_at_s:
            backend.removed_at_s = time.monotonic()
        if backend.route is None:
            return
        if route is None:
            await self.routes.remove_route(backend.route, backend.name)
        else:
            await self.routes.set_route(backend.route, backend.name, route, service)

    async def _set_server(self, backend: Backend, key: ServerKey, new: Server) -> None:
        name = f"{backend.name}/{key.name}"
        old = backend.servers.get(key)
        if old == new:
            return
        if old is None:
            await self.api.do(f"add server {name} {new.address} {config.server_options(key)}", "New server")
            self._counted.pop((backend.name, key.name), None)
            old = Server(new.address)
        if old.address != new.address:
            host, _, port = new.address.rpartition(":")
            await self.api.do(f"set server {name} addr {host.strip('[]')} port {port}", "change")
        if old.weight and not new.weight:
            await self.api.do(f"disable server {name}")
        if new.weight:
            await self.api.do(f"set weight {name} {new.weight}")
            await self.api.do(f"enable server {name}")
        backend.servers[key] = new
        self._unsaved_backends.add(backend.name)

    async def _end_dead_requests(self, backend: Backend) -> None:
        due = backend.dead.take_due(time.monotonic())
        for key, server in backend.servers.items():
            if key.task_id in due and not abort_connections(server.address, self._network.haproxy_user_id):
                await self.api.do(f"shutdown sessions server {backend.name}/{key.name}")

    async def remove_drained(self, service_id: str) -> None:
        """Deletes the servers and frees the backends that are no longer wanted, if their requests have ended."""
        backends = self._by_service.get(service_id, {})
        targets = self._targets(service_id)
        for backend in [each for each in backends.values() if each.draining or each.removed_at_s]:
            await self._end_dead_requests(backend)
            rows = await self._read_rows(backend.name)
            for key in list(backend.draining):
                await self._remove_server_if_drained(backend, key, rows[backend.name, key.name])
            if backend.name in self.maps[QUEUE_MAP].entries:
                await self._queue_requests(backend)
            if backend.removed_at_s and not backend.servers and rows[backend.name, _ROUTE_ROW][_OPEN_REQUESTS] == "0":
                self._report_final(backend, None, rows[backend.name, _ROUTE_ROW])
                del backends[backend.name], self.backends[backend.name]
                self.free.append(backend.name)
        if (remaining := self._targets(service_id)) != targets:
            await self._network.set_route_targets(service_id, remaining)
        if not any(backend.draining or backend.removed_at_s for backend in backends.values()):
            self.draining.discard(service_id)
        if not backends:
            self._by_service.pop(service_id, None)

    async def _remove_server_if_drained(self, backend: Backend, key: ServerKey, row: Mapping[str, str]) -> None:
        name = f"{backend.name}/{key.name}"
        if row[_OPEN_REQUESTS] == "0" and "deleted" in await self.api.ask(f"del server {name}"):
            self._report_final(backend, key, row)
            if FAILED_CALLS in row:
                await self.api.ask(f"clear table {config.FAILED_CALLS_TABLE} key {name}")
            del backend.servers[key]
            backend.draining.remove(key)
            self._counted.pop((backend.name, key.name), None)
        elif row[_OPEN_REQUESTS] != "0" and await self._has_drained(backend, key, int(row[_OPEN_REQUESTS])):
            await self.api.do(f"shutdown sessions server {name}")
        else:
            # Connections that were busy have returned to the pool, and would hold up the task's drain. Disabling the
            # server again closes them.
            for command in (f"set weight {name} 0", f"enable server {name}", f"disable server {name}"):
                await self.api.do(command)

    async def _has_drained(self, backend: Backend, key: ServerKey, sessions: int) -> bool:
        """Returns whether a server's time is up, or its task waits only for streams, which may stay open for ever."""
        if backend.removed_at_s and time.monotonic() - backend.removed_at_s > defaults.ROUTE_STOP_DELAY_MS / 1000:
            return True
        command = f"show table {config.STREAMS_TABLE} key {backend.name}/{key.name}"
        return key.task_id in backend.stopping and f"conn_cur={sessions}" in (await self.api.ask(command)).split()

    # ---- counters ----------------------------------------------------------------------------------

    async def samples(self) -> list[Sample]:
        """Returns a sample of each route and each of its servers."""
        rows = await self._read_rows()
        samples = []
        for backend in self.backends.values():
            keys = (None, *backend.servers)
            found = (self._sample(backend, key, rows[backend.name, key.name if key else _ROUTE_ROW]) for key in keys)
            samples += with_dropped_as_errors([sample for sample in found if sample is not None])
        return samples

    async def _read_rows(self, backend: str = "") -> dict[tuple[str, str], dict[str, str]]:
        """Returns the counters of one backend or all, by backend and row."""
        rows = await self.api.stat(_COLUMNS, backend or "-1")
        for name, times in (await self.api.table(config.TIMES_TABLE, backend)).items():
            rows[name, _ROUTE_ROW] |= times
        for key, entry in (await self.api.table(config.FAILED_CALLS_TABLE)).items():
            name, _, server = key.partition("/")
            if (name, server) in rows:
                rows[name, server][FAILED_CALLS] = entry["conn_cnt"]
        return rows

    def _sample(self, backend: Backend, server: ServerKey | None, row: Mapping[str, str]) -> Sample | None:
        now = Counter(
            {
                name: int(row[name])
                for name in (*COUNTERS, *TIME_COUNTERS, FAILED_CALLS)
                if row.get(name, "") not in ("", "0")
            }
        )
        key = (backend.name, server.name if server else _ROUTE_ROW)
        before = self._counted.get(key, Counter())
        in_flight = int(row[_OPEN_REQUESTS])
        if server is None:  # a request that is just ending may count twice, so this can seem to fall
            now[DROPPED] = max(before[DROPPED], count_dropped(now, in_flight))
        self._counted[key] = now
        return Sample(backend.route, server, now - before, in_flight) if backend.route else None

    def _report_final(self, backend: Backend, server: ServerKey | None, row: Mapping[str, str]) -> None:
        if (sample := self._sample(backend, server, row)) is not None:
            self._on_final(sample)
