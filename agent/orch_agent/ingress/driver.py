"""Applies incremental changes to one running HAProxy process, and keeps HAProxy's files in sync with them.

A driver starts by reading HAProxy's state, and lasts as long as its connection to the runtime API. After any failure, a
new driver reads the state again. The files contain only what HAProxy has accepted, so HAProxy can always restart from
them.

HAProxy can add servers at run time, but new backends need a reload. So it starts with spare backends, and each route
takes a free backend, whose servers are the route's tasks. A server or a backend that is no longer wanted is draining:
it stays until its open requests have ended.
"""

import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final, Protocol

from orch_agent.errors import LinkRefused
from orch_agent.ingress import config, counters, desired, sticky
from orch_agent.ingress.certificate_list import CertificateList
from orch_agent.ingress.config import BackendKind
from orch_agent.ingress.dead_tasks import DeadTasks
from orch_agent.ingress.desired import RouteKey, ServerKey
from orch_agent.ingress.dropped import DROPPED, count_dropped, with_dropped_as_errors
from orch_agent.ingress.maps import DRAINING, EMPTY, HOSTS_MAP, MAPS, QUEUE_MAP, ROUTES_MAP, STICKY_MAP, STOPPED, Map
from orch_agent.ingress.process import HaproxyFiles
from orch_agent.ingress.reports import COUNTERS, FAILED_CALLS, TIME_COUNTERS, WRONG_PASSWORDS, Sample
from orch_agent.ingress.route_table import RouteTable
from orch_agent.ingress.runtime_api import RuntimeApi
from orch_agent.network.route_endpoints import RouteEndpoint
from orch_model.ingress.syntax import is_valid_host
from orch_network.kernel.sock_diag import abort_connections
from orch_proto import defaults
from orch_proto import dispatcher_pb2 as dispatcher
from orch_proto.types_pb2 import Route
from orch_support import loggers

log = loggers.get("ingress")
_ROUTE_ROW: Final = "BACKEND"
_OPEN_REQUESTS: Final = "scur"
_OPEN_STREAMS: Final = "open_streams"
_COLUMNS: Final = (*COUNTERS, _OPEN_REQUESTS)
#: The placeholder for the service ID of a backend whose route was removed before this driver started.
_UNKNOWN_SERVICE: Final = ""


class RouteNetwork(Protocol):
    """The interface through which the driver finds the tasks of routes, and gets addresses for HAProxy to reach them.

    `orch_agent.network.route_endpoints.RoutedTasks` implements it.
    """

    haproxy_user_id: int
    lost_nodes: frozenset[str]

    def route_endpoints(self, service_id: str) -> Sequence[RouteEndpoint]:
        """Returns the tasks of a service that may get new requests."""

    async def set_route_targets(
        self, service_id: str, targets: Collection[tuple[str, int]]
    ) -> dict[tuple[str, int], str]:
        """Sets which (task ID, port) pairs of a service HAProxy can connect to, and returns each pair's address."""

    async def reserve_sources(self, network_ids: Collection[str]) -> Collection[str]:
        """Reserves and returns the source addresses from which the tasks of these networks connect to HAProxy.

        No other network gets these addresses while they are reserved.
        """

    async def release_sources(self) -> None:
        """Releases the reserved source addresses, except those that the latest `reserve_sources` returned."""


@dataclass(slots=True)
class Server:
    """The address and weight of an HAProxy server, which stands for one port of one task."""

    address: str
    #: The load-balancing weight, or 0 while the server is disabled.
    weight: int = 0


@dataclass(slots=True)
class Backend:
    """An HAProxy backend that is in use: it serves a route, or still has the servers or requests of a removed route."""

    name: str
    #: The backend's route, or None if the route was removed before this driver started.
    route: RouteKey | None = None
    servers: dict[ServerKey, Server] = field(default_factory=dict)
    #: The servers that are to be deleted once their open requests have ended.
    draining: set[ServerKey] = field(default_factory=set)
    #: The IDs of the tasks that stop as soon as they have no connections.
    stopping: Collection[str] = ()
    #: Whether a user has stopped the route's service.
    is_stopped: bool = False
    dead: DeadTasks = field(default_factory=DeadTasks)
    #: When the route was removed, on the monotonic clock. None while the route exists.
    removed_at_s: float | None = None

    def route_among(self, routes: Mapping[RouteKey, Route]) -> Route | None:
        """Returns the route that this backend serves, or None if that is gone or now needs another kind of backend."""
        route = routes.get(self.route) if self.route else None
        if route is None or BackendKind.for_route(route) is not BackendKind.of_backend(self.name):
            return None
        return route


def _ports(
    route: Route, endpoints: Sequence[RouteEndpoint], service: dispatcher.ServiceEndpoints
) -> dict[RouteEndpoint, int]:
    """Returns the port on which each task serves a route, leaving out the tasks that do not serve it."""
    ports = {endpoint: desired.port_of(route, endpoint, service) for endpoint in endpoints}
    return {endpoint: port for endpoint, port in ports.items() if port}


def _servers(
    service_id: str,
    service: dispatcher.ServiceEndpoints,
    route: Route,
    ports: Mapping[RouteEndpoint, int],
    addresses: Mapping[tuple[str, int], str],
) -> dict[ServerKey, Server]:
    """Returns the HAProxy servers that a route should have: one for each task that has an entry in `addresses`."""
    reachable = {task: port for task, port in ports.items() if (task.task_id, port) in addresses}
    weights = desired.weights(list(reachable), service.canary if service.HasField("canary") else None)
    servers = {}
    for task, port in reachable.items():
        key = ServerKey(service_id, task.task_id, task.spec_version, port, desired.speaks_h2c(route, task, service))
        servers[key] = Server(addresses[task.task_id, port], weights.get(task.task_id, 0))
    return servers


class Driver:
    """Mirrors the backends, servers, maps and certificates of one HAProxy process, and sends changes to it.

    Args:
        api: the connection to the process.
        files: HAProxy's directory.
        network: provides the servers' addresses.
        counted: the counter values that have already been reported for this process, by backend name and server name
            ("BACKEND" for the route as a whole). The driver updates it, and it outlives the driver.
        on_final: called with the last sample of each server and route before it is deleted.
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
        #: Whether the process accepts no clients yet; see `config.preparing_config`.
        self.is_preparing = True
        #: The backends that are in use, by name. `free` has the names of the spare backends.
        self.backends: dict[str, Backend] = {}
        self.free: dict[BackendKind, list[str]] = {kind: [] for kind in BackendKind}
        #: The backends of each service, by service ID and backend name. It includes those of removed routes.
        self._by_service: dict[str, dict[str, Backend]] = {}
        #: The IDs of the services that have a draining server or backend.
        self.draining: set[str] = set()
        self.maps = {name: Map(api, name) for name in MAPS}
        self.routes = RouteTable(self.maps)
        self.certificates = CertificateList(api, files)
        #: The keys that each backend has in the map of sticky cookies.
        self._sticky_keys: dict[str, set[str]] = {}
        self._unsaved_backends: set[str] = set()

    async def read(self) -> None:
        """Initialises the driver with the maps, certificates, backends and servers of the running HAProxy."""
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
                self.free[BackendKind.of_backend(name)].append(name)
            # The backend still has queued requests for a removed route. They must not reach the tasks of the next route
            # that would take it.
            else:
                self._use(name, _UNKNOWN_SERVICE).removed_at_s = time.monotonic()
                self.draining.add(_UNKNOWN_SERVICE)
        self._unsaved_backends = set(self.backends).union(*self.free.values())

    @property
    def services(self) -> set[str]:
        """The IDs of the services that have backends."""
        return self._by_service.keys() - {_UNKNOWN_SERVICE}

    def _use(self, name: str, service_id: str) -> Backend:
        backend = self.backends.setdefault(name, Backend(name))
        self._by_service.setdefault(service_id, {})[name] = backend
        return backend

    def save_more_backends(self, needed: Counter[BackendKind]) -> None:
        """Like `save`, but also writes spare backends of each kind that has fewer free ones than are needed.

        They at least double the capacity for that kind, and take effect with the next reload.
        """
        for kind, free in self.free.items():
            if needed[kind] > len(free):
                in_use = sum(1 for name in self.backends if BackendKind.of_backend(name) is kind)
                first = in_use + len(free)
                numbers = range(first, first + max(needed[kind], in_use))
                self._unsaved_backends.update(f"{kind}{number}" for number in numbers)
        self.save()

    def save(self) -> None:
        """Writes the changed backends, maps and certificate list to HAProxy's files."""
        changed, self._unsaved_backends = self._unsaved_backends, set()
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
        """Updates the access rules of these services' existing routes in HAProxy.

        Unlike `set_service`, this needs neither the network process nor a free backend nor a reload.
        """
        for service in services:
            for host in filter(is_valid_host, service.protected_hosts):
                await self.routes.reserve_host(host)
            for backend in self._by_service.get(service.service_id, {}).values():
                if backend.route and backend.route.host in service.protected_hosts:
                    await self._apply_access_rules_to_route(backend, backend.route, service)
        if not (self.maps[ROUTES_MAP].is_saved and self.maps[HOSTS_MAP].is_saved):
            self.save()
            await self.api.info()  # This fails if HAProxy has just restarted, perhaps from the previous files.

    async def _apply_access_rules_to_route(
        self, backend: Backend, route: RouteKey, service: dispatcher.ServiceEndpoints
    ) -> None:
        await self.routes.set_access_rules(route, backend.name, service)
        # This process cannot enforce access rules, so the requests wait for the reload.
        if not self.routes.can_serve(service, route.host):
            await self._queue_requests(backend)
            for key, server in backend.servers.items():
                await self._set_server(backend, key, replace(server, weight=0))

    def _without_backend(self, routes: Mapping[RouteKey, Route], service_id: str) -> dict[RouteKey, BackendKind]:
        """Returns the routes of a service that have no suitable backend yet, each with the kind that it needs."""
        backends = self._by_service.get(service_id, {}).values()
        present = {backend.route for backend in backends if backend.route_among(routes)}
        return {key: BackendKind.for_route(route) for key, route in routes.items() if key not in present}

    def missing_backends(self, routes: Mapping[RouteKey, Route], service_id: str) -> Counter[BackendKind]:
        """Returns how many more backends of each kind a service's routes need."""
        return Counter(self._without_backend(routes, service_id).values())

    def has_free(self, needed: Counter[BackendKind]) -> bool:
        """Returns whether there are that many spare backends of each kind."""
        return all(count <= len(self.free[kind]) for kind, count in needed.items())

    async def set_service(
        self, service_id: str, routes: Mapping[RouteKey, Route], service: dispatcher.ServiceEndpoints
    ) -> bool:
        """Updates HAProxy's backends and servers to match a service's routes and current tasks.

        The caller must ensure that there are enough free backends; see `missing_backends`.

        Returns:
            Whether everything was applied. False if the network process refused the service's new tasks, in which case
            the service keeps those of its tasks that HAProxy already has. Also False if HAProxy must reload before it
            can enforce the service's access rules.
        """
        for key, kind in self._without_backend(routes, service_id).items():
            backend = self._use(self.free[kind].pop(0), service_id)
            # HAProxy cannot reset the counters left by the backend's previous route, so take them as the baseline.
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

        # A route that changes its kind of backend must lead to the new backend before the old one gives it up.
        def is_replaced(backend: Backend) -> bool:
            return backend.route in routes and backend.route_among(routes) is None

        for backend in sorted(self._by_service.get(service_id, {}).values(), key=is_replaced):
            route = backend.route_among(routes)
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
        """Applies a backend's route and servers in HAProxy, or removes its route if `route` is None.

        The commands are ordered so that every request either finds an enabled server or is queued.
        """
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
        """Makes HAProxy queue new requests for a backend, so that its last server can then be disabled safely.

        If the service is stopped, requests get the maintenance page instead.
        """
        wait = DRAINING if backend.draining else EMPTY
        await self.maps[QUEUE_MAP].set(backend.name, STOPPED if backend.is_stopped else wait)
        if any(server.weight for server in backend.servers.values()):
            # This command synchronises with all of HAProxy's threads, one of which may just have let a request pass the
            # queue.
            await self.api.ask("show fd 0")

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
        """Deletes a service's draining servers and frees its draining backends, once their requests have ended.

        Also aborts the requests that should no longer be waited for. Call it repeatedly while the service is in
        `draining`.
        """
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
                self.free[BackendKind.of_backend(backend.name)].append(backend.name)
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
            # Connections that were busy have returned to the idle pool, where they would delay the task's connection
            # draining. Disabling the server again closes them.
            for command in (f"set weight {name} 0", f"enable server {name}", f"disable server {name}"):
                await self.api.do(command)

    async def _has_drained(self, backend: Backend, key: ServerKey, sessions: int) -> bool:
        """Returns whether to stop waiting for a draining server's open requests, of which there are `sessions`.

        That is the case if its route was removed more than `ROUTE_STOP_DELAY_MS` ago, or if its task is stopping and
        all remaining requests are WebSockets or event streams, which may stay open for ever.
        """
        if backend.removed_at_s and time.monotonic() - backend.removed_at_s > defaults.ROUTE_STOP_DELAY_MS / 1000:
            return True
        command = f"show table {config.STREAMS_TABLE} key {backend.name}/{key.name}"
        return key.task_id in backend.stopping and f"conn_cur={sessions}" in (await self.api.ask(command)).split()

    # ---- counters ----------------------------------------------------------------------------------

    async def samples(self) -> list[Sample]:
        """Returns how the request counters of each route and server have grown since their previous sample."""
        rows = await self._read_rows()
        samples = []
        for backend in self.backends.values():
            keys = (None, *backend.servers)
            found = (self._sample(backend, key, rows[backend.name, key.name if key else _ROUTE_ROW]) for key in keys)
            samples += with_dropped_as_errors([sample for sample in found if sample is not None])
        return samples

    async def _read_rows(self, backend: str = "") -> dict[tuple[str, str], dict[str, str]]:
        """Reads the counters of one backend, or of all backends, from HAProxy's statistics and stick tables.

        The keys are (backend name, server name), with "BACKEND" for the backend as a whole.
        """
        rows = await self.api.stat(_COLUMNS, backend or "-1")
        for name, times in (await self.api.table(config.TIMES_TABLE, backend)).items():
            rows[name, _ROUTE_ROW] |= times
        for name, entry in (await self.api.table(counters.WRONG_PASSWORDS_TABLE, backend)).items():
            rows[name, _ROUTE_ROW][WRONG_PASSWORDS] = entry["conn_cnt"]
        for key, entry in (await self.api.table(config.FAILED_CALLS_TABLE)).items():
            name, _, server = key.partition("/")
            if (name, server) in rows:
                rows[name, server][FAILED_CALLS] = entry["conn_cnt"]
        for key, entry in (await self.api.table(config.STREAMS_TABLE)).items():
            name, _, server = key.partition("/")
            if (name, server) in rows:
                rows[name, server][_OPEN_STREAMS] = entry["conn_cur"]
        return rows

    def _sample(self, backend: Backend, server: ServerKey | None, row: Mapping[str, str]) -> Sample | None:
        now = Counter(
            {
                name: int(row[name])
                for name in (*COUNTERS, *TIME_COUNTERS, FAILED_CALLS, WRONG_PASSWORDS)
                if row.get(name, "") not in ("", "0")
            }
        )
        key = (backend.name, server.name if server else _ROUTE_ROW)
        before = self._counted.get(key, Counter())
        in_flight = int(row[_OPEN_REQUESTS])
        # A request that is just ending may count as both open and finished, which would make the dropped count fall.
        if server is None:
            now[DROPPED] = max(before[DROPPED], count_dropped(now, in_flight))
        self._counted[key] = now
        streams = int(row.get(_OPEN_STREAMS, 0))
        return Sample(backend.route, server, now - before, in_flight, streams, backend.name) if backend.route else None

    def _report_final(self, backend: Backend, server: ServerKey | None, row: Mapping[str, str]) -> None:
        if (sample := self._sample(backend, server, row)) is not None:
            self._on_final(sample)
