"""Runs HAProxy while this node has routes, and keeps it in sync with the node's assignments.

A single loop does all the work, and each iteration is called a round. A round that fails is retried, starting from the
state that HAProxy reports.
"""

import asyncio
import time
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import closing, suppress
from typing import Final

from cryptography import x509

from orch_agent.assignments import AssignedObjects
from orch_agent.errors import HaproxyError, LinkLost, LinkRefused
from orch_agent.faults import FaultBoundary
from orch_agent.ingress import config, desired, front_rules
from orch_agent.ingress.desired import RouteKey, ServerKey
from orch_agent.ingress.driver import Driver, RouteNetwork
from orch_agent.ingress.launcher import SUCCESSOR_SOCKET
from orch_agent.ingress.maps import SETTINGS_MAP, TRUSTED_MAP
from orch_agent.ingress.process import POLL_S, HaproxyProcess
from orch_agent.ingress.reports import Access, Observers, Sample
from orch_model.ingress.listing import routes_digest
from orch_model.ingress.syntax import route_name
from orch_model.status.alarm import Alarm
from orch_proto import defaults
from orch_proto.dispatcher_pb2 import AssignedAccessRules, AssignedIngress, ServiceEndpoints
from orch_proto.node_pb2 import RoutesServedCall
from orch_proto.objects_pb2 import HostCertificate
from orch_proto.types_pb2 import Route
from orch_support import loggers
from orch_support.cancellation import CancellationGuard
from orch_support.waiting import until_tick_s, wait_for_event

log = loggers.get("ingress")
_CHECK_S: Final = 2.0
_DRAIN_CHECK_S: Final = 0.2


class Ingress:
    """Serves this node's routes: starts HAProxy when needed, and reconciles it with the node's assignments.

    Args:
        process: starts and stops HAProxy.
        assigned: returns the node's assignments.
        network: connects HAProxy to the tasks.
    """

    def __init__(self, process: HaproxyProcess, assigned: Callable[[], AssignedObjects], network: RouteNetwork) -> None:
        self.process = process
        self._assigned = assigned
        self._network = network
        self.observers = Observers()
        #: What HAProxy currently has: the routes and access rules by service ID, and the certificates by host.
        self._served: dict[str, list[Route]] = {}
        self._served_access_rules: dict[str, dict[str, AssignedAccessRules]] = {}
        self._certificates: dict[str, HostCertificate] = {}
        #: The certificates that were last sent to HAProxy, including those it refused. None if this connection has sent
        #: none yet.
        self._sent: dict[str, HostCertificate] | None = None
        #: Whether the first assignments have arrived. Until then, a running HAProxy is left as it is.
        self._has_assignments = False
        self._routed: set[str] = set()
        self._changed: set[str] = set()
        self._is_closing = False
        self._is_closed = False
        self._driver: Driver | None = None
        self._check_at_s = 0.0
        self._has_failed = False
        self._silence = Alarm()
        #: Whether HAProxy has accepted clients since the node got its first route.
        self._has_served = False
        #: The PID of the HAProxy process whose counters are in `_counted`, or "" if there is none. None if HAProxy was
        #: already running under an earlier agent, which has reported its counts so far.
        self._counted_pid = None if process.is_enabled else ""
        self._counted: dict[tuple[str, str], Counter[str]] = {}
        self._lock = asyncio.Lock()
        self._wake = asyncio.Event()
        self._applied = asyncio.Event()

    @property
    def problem(self) -> str:
        """Why this node cannot serve routes, and what to do about it. Empty if it can."""
        if self._silence.is_raised and not self.process.problem:
            return "HAProxy does not answer; orch restarts it, so check the node's load if that does not help"
        return self.process.problem

    @property
    def has_routes(self) -> bool:
        """Whether routes are assigned to this node."""
        return bool(self._routed)

    @property
    def _is_wanted(self) -> bool:
        return self.has_routes and not self._is_closed

    @property
    def is_serving(self) -> bool:
        """Whether the agent is connected to an HAProxy that accepts clients."""
        return self._driver is not None and not self._driver.is_preparing

    def serves(self, call: RoutesServedCall) -> bool:
        """Returns whether HAProxy has the routes, access rules and certificates that a client is waiting for.

        The call names the services, and has a digest of their expected state, which is compared with the local one.
        """

        def expiry_unix_ms(host: str) -> int:
            if (found := self._certificates.get(host)) is None:
                return 0
            return int(x509.load_pem_x509_certificate(found.pem).not_valid_after_utc.timestamp()) * 1000

        if self._driver is not None and self._driver.is_preparing:
            return False
        service_ids = self._served.keys() & call.service_ids
        routes = [route for key in service_ids for route in self._served[key]]
        rules_by_host = [self._served_access_rules[key] for key in service_ids]
        return call.digest == routes_digest(routes, expiry_unix_ms, rules_by_host)

    async def apply(self, service_ids: Iterable[str]) -> None:
        """Schedules an update of HAProxy for new assignments, in which the given services have changed.

        Waits up to `PROXY_CONFIRM_MS` for the update to finish, unless a known problem keeps HAProxy from running.
        """
        self._has_assignments = True
        for service_id in service_ids:
            self._changed.add(service_id)
            if self._routes(service_id):
                self._routed.add(service_id)
            else:
                self._routed.discard(service_id)
        if not self._routed and not self._changed:
            return  # A node without routes has nothing to wait for.
        self._applied.clear()
        self._wake.set()
        await wait_for_event(self._applied, 0 if self.process.problem else defaults.PROXY_CONFIRM_MS / 1000)

    async def samples(self) -> list[Sample]:
        """Returns a sample of the request counters of each route and server. Empty while HAProxy does not answer."""
        if self._driver is None:
            return []
        async with self._lock:
            try:
                return await self._driver.samples() if self.is_serving else []
            except HaproxyError:
                self._disconnect()
                self._wake.set()
                return []

    async def announce_closing(self) -> float:
        """Makes the node's readiness checks fail from now on, so that load balancers stop sending it traffic.

        Returns:
            The seconds to wait until the load balancers have noticed, or 0 if none has checked the node recently.
        """
        self._is_closing = True
        self._wake.set()
        with suppress(HaproxyError, OSError, ValueError):
            async with asyncio.timeout(_CHECK_S):
                if time.time() - await self._checked_at_unix_s() < defaults.READY_CHECK_AGE_MS / 1000:
                    return defaults.READY_NOTICE_MS / 1000
        return 0.0

    async def _checked_at_unix_s(self) -> int:
        """Returns when HAProxy last told an external load balancer that it is ready, in Unix seconds, or 0.

        It opens its own connection to HAProxy, because the loop that owns the usual connection may be blocked.
        """
        if (api := await self.process.connect()) is None:
            return 0
        with closing(api):
            await api.do("prompt")
            answer = await api.ask(f"get var {front_rules.CHECKED_VARIABLE}")
        return int(answer.partition("value=<")[2].partition(">")[0] or 0)

    def close_ports(self) -> None:
        """Has the main loop close HAProxy's ports, so that new connections are refused. Open ones are still served."""
        self._is_closed = True
        self._wake.set()

    async def stop(self) -> None:
        """Kills HAProxy and deletes its files. The main loop does not start it again."""
        self._is_closed = True
        async with self._lock:
            with suppress(LinkLost, LinkRefused):
                await self._terminate()

    async def run(self, on_problem: Callable[[], None]) -> None:
        """Keeps HAProxy in sync with the assignments until cancelled, and calls `on_problem` when `problem` changes.

        HAProxy keeps running after the cancellation.
        """
        reported = ""
        try:
            while True:
                self._wake.clear()
                delay_s = _CHECK_S
                with FaultBoundary("routes"):
                    async with self._lock:
                        delay_s = await self._try_round()
                self._check_silence()
                if self.problem != reported:
                    reported = self.problem
                    log.info("ingress.problem", problem=reported or "none")
                    on_problem()
                await wait_for_event(self._wake, delay_s)
        finally:
            self._disconnect()

    def _check_silence(self) -> None:
        """Raises or clears the alarm for an HAProxy that should be serving but has not answered for too long.

        A hanging proxy counts no errors, so without this alarm the leader could not tell it from an idle one.
        """
        self._has_served = self._is_wanted and (self._has_served or self.is_serving)
        is_silent = self._is_wanted and not self.is_serving
        if is_silent and self.process.problem:
            # Another problem prevents any start, so there is no new evidence and the alarm keeps its state.
            is_silent = self._silence.is_raised
        is_starting = self._is_wanted and not self._has_served
        duration_ms = defaults.PROXY_START_MS if is_starting else defaults.PROXY_SILENCE_MS
        self._silence = self._silence.after(time.monotonic(), is_bad=is_silent, duration_s=duration_ms / 1000)

    async def _try_round(self) -> float:
        """Runs one iteration of the main loop, and returns the seconds to wait before the next.

        After an expected error, it disconnects from HAProxy, so that the retry reads HAProxy's state again.
        """
        is_due = time.monotonic() >= self._check_at_s
        if is_due:
            self._check_at_s = time.monotonic() + until_tick_s(_CHECK_S)
            await self.process.check()
        try:
            with CancellationGuard():
                is_done = not self._has_assignments or await self._round(check_process=is_due)
        except Exception as error:
            self._disconnect()
            if not isinstance(error, HaproxyError | LinkLost | LinkRefused | OSError):
                raise
            if self._has_failed:
                return _CHECK_S / 2
            self._has_failed = True
            log.warning("ingress.interrupted", why=str(error), then="retrying")
            return 0.0
        if not is_done:
            return POLL_S
        self._has_failed = False
        if not self._wake.is_set():  # Changes that arrived during this round need another round.
            self._applied.set()
        is_draining = self._driver is not None and self._driver.draining
        return _DRAIN_CHECK_S if is_draining else self._check_at_s - time.monotonic()

    def _routes(self, service_id: str) -> dict[RouteKey, Route]:
        assigned = self._assigned()
        service = assigned.services.get(service_id) if assigned.ingress is not None else None
        return {} if service is None else desired.valid_routes(service)

    async def _round(self, *, check_process: bool) -> bool:
        """Starts, reloads, updates or stops HAProxy, as the assignments require.

        Returns:
            False if HAProxy is still starting or reloading, so that another round must follow soon.
        """
        is_wanted = self._is_wanted
        if not is_wanted:
            await self.process.close_ports()
        elif self.process.needs_restart:
            await self._terminate()
        is_new = self._driver is None
        driver = self._driver or await self._connect()
        if driver is None:
            if is_wanted:
                await self.process.start()
            else:
                await self._terminate()
            return not self.process.is_enabled
        services = self._assigned().services
        # Access rules are applied first, so that they do not wait for a reload.
        await driver.apply_access_rules([services[key] for key in self._changed if key in services])
        # A preparing process gets its routes first, because the reload that follows lets clients in.
        if driver.is_preparing and not await self._update(driver):
            return False
        if (is_new or check_process) and not await self._is_current(driver):
            return False
        if not await self._update(driver):
            return False
        if not is_wanted and not driver.backends:
            await self._terminate()
        return True

    async def _update(self, driver: Driver) -> bool:
        """Sends the changed routes, tasks, access rules, certificates and settings to HAProxy.

        Returns:
            False if HAProxy had to reload to get more backends, in which case the changes are still pending.
        """
        lost = {key: self._lost_routes(key) for key in self._changed}
        if all_lost := set().union(*lost.values()):
            # Two services may both have had a route for a moment. The service that keeps the route must get it back.
            self._changed.update(key for key, routes in self._served.items() if all_lost & {*map(route_name, routes)})
        by_service = (driver.missing_backends(self._routes(key), key) for key in self._changed)
        missing: Counter[config.BackendKind] = sum(by_service, Counter())
        if not driver.has_free(missing):
            driver.save_more_backends(missing)
            if await self._reload(driver, "more routes"):
                return False
        assigned = self._assigned()
        changed = {key: self._routes(key) for key in self._changed}
        # Take a snapshot: assignments can change during a round, and routes must not get the access rules of a later
        # assignment.
        services = {key: assigned.services.get(key, ServiceEndpoints()) for key in changed}
        self._changed.clear()
        await driver.apply_access_rules(services.values())
        ingress = assigned.ingress
        if ingress is not None:
            sources = await self._network.reserve_sources(ingress.trusted_network_ids)
            await driver.maps[TRUSTED_MAP].set_all(desired.trusted_ranges(ingress, sources))
        if assigned.certificates != self._sent:
            await self._set_certificates(driver, dict(assigned.certificates))

        # A route that moves between services is added to the new service before it is removed from the old one.
        def rank(service_id: str) -> tuple[bool, int]:
            loses_routes = bool(lost.get(service_id))
            return loses_routes, -driver.missing_backends(changed[service_id], service_id).total()

        has_postponed = False
        for service_id in sorted(changed, key=rank):
            routes = changed[service_id]
            if not driver.has_free(driver.missing_backends(routes, service_id)):
                self._changed.add(service_id)
                has_postponed = True
                continue
            service = services[service_id]
            is_complete = await driver.set_service(service_id, routes, service)
            if is_complete and routes:
                self._served[service_id] = list(routes.values())
                self._served_access_rules[service_id] = dict(service.protected_hosts)
            else:
                self._served.pop(service_id, None)
                self._served_access_rules.pop(service_id, None)
        if not has_postponed:
            await driver.routes.release_hosts()
        await driver.routes.remove_unused_rules()
        is_ready = bool(self._served) and not self._is_closing
        await driver.maps[SETTINGS_MAP].set_all(desired.settings(ingress or AssignedIngress(), is_ready=is_ready))
        driver.save()  # The files must be written before any address that they mention is released.
        if ingress is not None:
            await self._network.release_sources()
        for service_id in list(driver.draining):
            await driver.remove_drained(service_id)
        return True

    def _lost_routes(self, service_id: str) -> set[str]:
        served = self._served.get(service_id, ())
        wanted = self._routes(service_id).values()
        return {*map(route_name, served)} - {*map(route_name, wanted)}

    async def _set_certificates(self, driver: Driver, certificates: dict[str, HostCertificate]) -> None:
        for host in certificates.keys() | driver.certificates.by_host.keys():
            if (new := certificates.get(host)) is None:
                await driver.certificates.set(host, None)
                self._certificates.pop(host, None)
            elif new is not (self._sent or {}).get(host) and await driver.certificates.set(host, new.pem):
                self._certificates[host] = new
        self._sent = certificates

    async def _connect(self) -> Driver | None:
        """Connects to HAProxy, and returns a new driver that has read HAProxy's state.

        Returns None if HAProxy does not answer, or if its state cannot be read. If that persists, HAProxy is replaced.
        """
        if (api := await self.process.connect()) is None:
            return None
        self._driver = driver = Driver(api, self.process.files, self._network, self._counted, self._report_final)
        with FaultBoundary("routes"), suppress(HaproxyError):
            await self._take_over(driver)
            return driver
        self._disconnect()
        return None

    async def _take_over(self, driver: Driver) -> None:
        api = driver.api
        await api.do("prompt")
        info = await api.info()
        self._network.haproxy_user_id = (self.process.files.directory / SUCCESSOR_SOCKET).stat().st_uid
        await api.follow(config.LOG_RING, self._report_line)
        await driver.read()
        if self._counted_pid is None:
            # This sets the baseline, so that requests which an earlier agent has counted are not counted again.
            await driver.samples()
        elif self._counted_pid != info["Pid"]:
            self._counted.clear()
        if self._counted_pid != info["Pid"]:
            log.info("ingress.connected", version=info["Version"], pid=info["Pid"], routes=len(driver.backends))
        self.process.record_answer()
        self._counted_pid = info["Pid"]
        self._sent = None
        self._changed |= self._routed | driver.services

    async def _is_current(self, driver: Driver) -> bool:
        """Returns whether the driver can keep using its HAProxy process, and reloads HAProxy if it is outdated.

        False means that the process is being replaced or the connection is lost, so the agent must reconnect.
        """
        info = await driver.api.info()
        if info["Stopping"] != "0" or not driver.api.is_following:
            self._disconnect()
            return False
        reason = self.process.reload_reason(info)
        if not reason:
            return True
        driver.save()  # A newer configuration needs the files of its own maps, and backend files in its own format.
        self.process.write_config()
        return not await self._reload(driver, reason)

    async def _reload(self, driver: Driver, reason: str) -> bool:
        """Reloads HAProxy, reports the old process's final counters, and disconnects from that process.

        Returns:
            Whether the process is being replaced. False means that the old process keeps serving.
        """
        if not self.process.is_enabled:
            return False
        if not await self.process.reload(driver.api, reason):
            if not driver.is_preparing:
                return False
            await self._terminate()  # Without the reload, this process would never accept clients.
            return True
        if self.is_serving:
            for sample in await driver.samples():
                self._report_final(sample)
        self._disconnect()
        return True

    async def _terminate(self) -> None:
        self._disconnect()
        self._counted_pid = ""
        self._served, self._served_access_rules = {}, {}
        self._certificates = {}
        await self.process.terminate()
        while self._changed:
            await self._network.set_route_targets(self._changed.pop(), ())

    def _disconnect(self) -> None:
        if self._driver is not None:
            self._driver.api.close()
            # The next HAProxy process may not have these services, so they must be applied again.
            self._changed |= self._driver.services | self._served.keys()
            self._driver = None

    def _report_final(self, sample: Sample) -> None:
        with FaultBoundary("route counters"):
            self.observers.on_final(sample)

    def _report_line(self, line: str) -> None:
        kind, _, text = line.partition(" ")
        with FaultBoundary("access log"):
            if kind == "wake" and text in self._routed:
                self.observers.on_wake(text)
            elif kind == "access":
                fields = dict(zip(config.ACCESS_FIELDS, text.split(" ", len(config.ACCESS_FIELDS) - 1), strict=True))
                backend = self._driver.backends.get(fields["backend"]) if self._driver else None
                server = ServerKey.parse(fields["server"]) if "." in fields["server"] else None
                self.observers.on_access(Access(backend.route if backend else None, server, fields))
