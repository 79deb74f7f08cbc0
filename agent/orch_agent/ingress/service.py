"""Runs HAProxy while this node has routes, and keeps it up to date.

One loop does everything, in rounds. A round that fails is repeated, starting from the state that HAProxy reports.
"""

from __future__ import annotations

import asyncio
import os
import signal
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from orch_agent.assignments import AssignedObjects
from orch_agent.errors import CannotServe, HaproxyError, LinkLost, LinkRefused
from orch_agent.faults import FaultBoundary
from orch_agent.ingress import config, desired
from orch_agent.ingress.desired import RouteKey, ServerKey
from orch_agent.ingress.driver import Driver, RouteTargets
from orch_agent.ingress.launcher import CONFIG_FILE, LAUNCH_FILE, RUNTIME_SOCKET
from orch_agent.ingress.process import HaproxyFiles, Installation, find_haproxy, port_holder
from orch_agent.ingress.reports import Access, Observers, Sample
from orch_agent.ingress.runtime_api import RuntimeApi
from orch_proto import defaults
from orch_proto.objects_pb2 import HostCertificate
from orch_proto.types_pb2 import Route
from orch_support import loggers

log = loggers.get("ingress")
_CHECK_S: Final = 2.0
_RETRY_S: Final = 0.2
_POLL_S: Final = 0.02
#: An HAProxy that has not answered for this long is started afresh. An assignment waits for it half as long.
_START_S: Final = 20.0
_RELOAD_RETRY_S: Final = 300.0


@dataclass(frozen=True, slots=True)
class HaproxyOptions:
    """How HAProxy is run."""

    ports: tuple[int, int] = (defaults.HTTP_PORT, defaults.HTTPS_PORT)
    #: Declared in advance, because a new backend needs a reload.
    backends: int = 256
    hold_ms: int = defaults.ROUTE_HOLD_MS
    #: Raises `CannotServe` if the node cannot run HAProxy.
    find: Callable[[], Installation] = find_haproxy


class Ingress:
    """Serves this node's routes.

    Args:
        directory: for HAProxy's files, on a tmpfs.
        assigned: returns the node's assignments.
        network: the way to the tasks.
        keep_running: tells the keeper to run HAProxy, or else to close its ports and not to restart it.
        options: how HAProxy is run.
    """

    def __init__(
        self,
        directory: Path,
        assigned: Callable[[], AssignedObjects],
        network: RouteTargets,
        keep_running: Callable[[bool], Awaitable[object]],
        options: HaproxyOptions,
    ) -> None:
        self._files = HaproxyFiles(directory)
        self._assigned = assigned
        self._network = network
        self._keep_running = keep_running
        self._options = options
        self._fixed = config.fixed_files(options.hold_ms)
        self.observers = Observers()
        #: Why this node cannot serve routes, and what to do about it. Empty if it can.
        self.problem = ""
        self._haproxy: Installation | None = None
        self._checked_at_s = -_CHECK_S
        self._driver: Driver | None = None
        #: Until the first assignments arrive, a running HAProxy is left as it is.
        self._has_assignments = False
        self._routed: set[str] = set()
        self._changed: set[str] = set()
        #: The certificates that have been sent to HAProxy, by host.
        self.certificates: dict[str, HostCertificate] = {}
        self._is_closed = False
        self._is_enabled: bool | None = None
        self._silent_since_s: float | None = None
        self._no_reload_until_s = 0.0
        self._has_failed = False
        #: The routes that HAProxy has, by service.
        self.served: dict[str, list[Route]] = {}
        #: The process that `_counted` describes. None for one that has counted for an earlier agent.
        self._worker = None if self._files.has(LAUNCH_FILE) else ""
        self._counted: dict[tuple[str, str], Counter[str]] = {}
        self._lock = asyncio.Lock()
        self._wake = asyncio.Event()
        self._applied = asyncio.Event()

    @property
    def has_routes(self) -> bool:
        """Whether routes are assigned to this node."""
        return bool(self._routed)

    @property
    def is_serving(self) -> bool:
        """Whether the agent is connected to a running HAProxy."""
        return self._driver is not None

    async def apply(self, service_ids: Iterable[str]) -> None:
        """Applies the assignments, of which these services have changed. Waits for HAProxy, but not for long."""
        self._has_assignments = True
        for service_id in service_ids:
            self._changed.add(service_id)
            (self._routed.add if self._routes(service_id) else self._routed.discard)(service_id)
        self._applied.clear()
        self._wake.set()
        with suppress(TimeoutError):
            async with asyncio.timeout(0 if self.problem and not self.is_serving else _START_S / 2):
                await self._applied.wait()

    async def samples(self) -> list[Sample]:
        """Returns a sample of each route and each of its servers. Empty while HAProxy does not answer."""
        found: list[Sample] = []
        async with self._lock:
            try:
                if (driver := self._driver) is not None:
                    for backend in driver.backends.values():
                        found += await driver.samples(backend)
            except HaproxyError:
                self._disconnect()
                self._wake.set()
        return found

    def close_ports(self) -> None:
        """Refuses new connections from now on. Established ones are still served."""
        self._is_closed = True
        self._wake.set()

    async def stop(self) -> None:
        """Stops HAProxy for good, and deletes its files."""
        self._is_closed = True
        async with self._lock:
            with suppress(LinkLost, LinkRefused):
                await self._set_enabled(enabled=False)
            await self._terminate()

    async def check(self) -> None:
        """Updates `problem`."""
        self._checked_at_s = time.monotonic()
        try:
            self._haproxy = await asyncio.to_thread(self._options.find)
            for port in () if self.is_serving else self._options.ports:
                if holder := await asyncio.to_thread(port_holder, port):
                    raise CannotServe(f"port {port} is used by {holder}; stop it, or move it to another port")  # noqa: TRY301
        except CannotServe as error:
            self.problem = str(error)
        else:
            self.problem = "HAProxy does not start; see the log of orch's runtime" if self._has_failed else ""

    async def run(self, on_problem: Callable[[], None]) -> None:
        """Runs until cancelled, and calls `on_problem` when `problem` changes. HAProxy keeps running afterwards."""
        reported = ""
        try:
            while True:
                self._wake.clear()
                delay_s = _CHECK_S
                with FaultBoundary("routes"):
                    async with self._lock:
                        delay_s = await self._try_round()
                if self.problem != reported:
                    reported = self.problem
                    log.info("ingress.problem", problem=reported or "none")
                    on_problem()
                with suppress(TimeoutError):
                    async with asyncio.timeout(delay_s):
                        await self._wake.wait()
        finally:
            self._disconnect()

    async def _try_round(self) -> float:
        """Runs a round, and returns the time until the next."""
        if is_due := time.monotonic() - self._checked_at_s >= _CHECK_S:
            await self.check()
        try:
            is_done = not self._has_assignments or await self._round(check_process=is_due)
        except (HaproxyError, LinkLost, LinkRefused, OSError) as error:
            log.warning("ingress.interrupted", why=str(error), then="retrying")
            self._disconnect()
            return _RETRY_S if isinstance(error, HaproxyError) else _CHECK_S
        except Exception:
            self._disconnect()
            raise
        if not is_done:
            return _RETRY_S if self._has_failed else _POLL_S
        if not self._wake.is_set():
            self._applied.set()
        return _RETRY_S if self._driver is not None and self._driver.retiring else _CHECK_S

    def _routes(self, service_id: str) -> dict[RouteKey, Route]:
        assigned = self._assigned()
        service = assigned.services.get(service_id) if assigned.ingress is not None else None
        return {} if service is None else desired.valid_routes(service)

    async def _round(self, *, check_process: bool) -> bool:
        """Returns False if HAProxy is starting or reloading."""
        is_wanted = bool(self._routed) and not self._is_closed
        if is_wanted and self._is_enabled is False:
            await self._terminate()  # one that is finishing its requests has lost its ports
        if not is_wanted:
            await self._set_enabled(enabled=False)
        is_new = self._driver is None
        if (driver := self._driver or await self._connect()) is None:
            return await self._start() if is_wanted else await self._terminate()
        if (is_new or check_process) and not await self._is_current(driver):
            return False
        if not await self._update(driver):
            return False
        if is_new and is_wanted:
            await driver.api.ask("enable frontend web")
        return is_wanted or bool(driver.backends) or await self._terminate()

    async def _update(self, driver: Driver) -> bool:
        assigned, changed = self._assigned(), {key: self._routes(key) for key in self._changed}
        if (missing := sum(driver.missing_backends(routes, key) for key, routes in changed.items())) > len(driver.free):
            driver.save(extra_backends=max(missing, len(driver.backends)))
            if await self._reload(driver, "more routes"):
                return False
        self._changed = set()
        if assigned.ingress is not None:
            await driver.set_map(config.SETTINGS_MAP, desired.settings(assigned.ingress))
            await driver.set_map(config.TRUSTED_MAP, desired.trusted_ranges(assigned.ingress))
        certificates = dict(assigned.certificates)
        for host in certificates.keys() | driver.certificates.keys():
            if (new := certificates.get(host)) is None or new is not self.certificates.get(host):
                await driver.set_certificate(host, None if new is None else new.pem)
        self.certificates = certificates
        # A route that moves to another service is added there before it is removed here.
        for service_id, routes in sorted(changed.items(), key=lambda item: -driver.missing_backends(item[1], item[0])):
            if driver.missing_backends(routes, service_id) > len(driver.free):
                self._changed.add(service_id)
                continue
            service = assigned.services.get(service_id)
            canary = service.canary if service is not None and service.HasField("canary") else None
            await driver.set_service(service_id, routes, canary)
            self.served[service_id] = list(routes.values())
            if not routes:
                del self.served[service_id]
        driver.save()  # before any address is given up
        for service_id in list(driver.retiring):
            await driver.retire(service_id)
        return True

    # ---- the process -------------------------------------------------------------------------------

    async def _set_enabled(self, *, enabled: bool) -> None:
        if enabled != self._is_enabled:
            await self._keep_running(enabled)
            self._is_enabled = enabled
        if not enabled:
            (self._files.directory / LAUNCH_FILE).unlink(missing_ok=True)

    async def _start(self) -> bool:
        """Has the keeper start HAProxy. Returns True if there is nothing to wait for."""
        now_s = time.monotonic()
        if self._silent_since_s is not None and now_s - self._silent_since_s > _START_S:
            self._has_failed = True
            await self._set_enabled(enabled=False)
            await self._terminate()
        if not self._files.has(LAUNCH_FILE):
            await self.check()
            if self._haproxy is None or (self.problem and not self._has_failed):
                return True
            self._files.prepare(self._haproxy, self._options.ports, self._fixed, max(self._options.backends, 1))
        if self._silent_since_s is None:
            self._silent_since_s, self._is_enabled = now_s, None  # the keeper may be a new one
        await self._set_enabled(enabled=True)
        return False

    async def _connect(self) -> Driver | None:
        if (api := await RuntimeApi.connect(self._files.directory / RUNTIME_SOCKET)) is None:
            return None
        driver = Driver(api, self._files, self._network, self._counted, self._report_final)
        try:
            await api.do("prompt")
            await api.follow(config.LOG_RING, self._report_line)
            await driver.read()
            if not driver.backends:
                await api.ask("disable frontend web")  # clients wait for the routes and certificates, and get no errors
            info = await api.info()
            if self._worker is None:
                for backend in driver.backends.values():
                    await driver.samples(backend)
            elif self._worker != info["Pid"]:
                self._counted.clear()
        except BaseException:
            api.close()
            raise
        log.info("ingress.connected", version=info["Version"], pid=info["Pid"], routes=len(driver.backends))
        self._driver, self._worker, self._silent_since_s, self._has_failed = driver, info["Pid"], None, False
        self._changed |= self._routed | driver.by_service.keys()
        self.certificates = {}
        return driver

    async def _is_current(self, driver: Driver) -> bool:
        """Returns whether the process is the one that should run. If not, it is being replaced."""
        info, haproxy = await driver.api.info(), self._haproxy
        if info["Stopping"] != "0" or not driver.api.is_following:
            self._disconnect()
            return False
        if haproxy is None or not self._routed or self._is_closed:
            return True
        if not self._files.is_prepared_for(haproxy, self._options.ports):
            await self._set_enabled(enabled=False)
            return False
        if info["Version"] != haproxy.version:
            return not await self._reload(driver, "another version is installed")
        if f"description {info.get('description')}\n" not in self._fixed[CONFIG_FILE]:
            for name, text in self._fixed.items():
                self._files.write(name, text)
            return not await self._reload(driver, "orch has another configuration")
        return True

    async def _reload(self, driver: Driver, reason: str) -> bool:
        """Returns whether a new process has taken over. If it fails, the old one goes on."""
        if time.monotonic() < self._no_reload_until_s:
            return False
        log.info("ingress.reloading", why=reason)
        os.kill(driver.api.pid, signal.SIGUSR2)
        deadline_s = time.monotonic() + _START_S / 2
        while (await driver.api.info())["Stopping"] == "0":
            if time.monotonic() > deadline_s:
                log.error("ingress.reload_failed", advice="see the log of orch's runtime")
                self._no_reload_until_s = deadline_s + _RELOAD_RETRY_S
                return False
            await asyncio.sleep(_POLL_S)
        for backend in driver.backends.values():
            for sample in await driver.samples(backend):
                self._report_final(sample)
        self._disconnect()
        return True

    async def _terminate(self) -> bool:
        """Ends a process that the keeper no longer restarts, and deletes its files. Returns True."""
        self._disconnect()
        if (api := await RuntimeApi.connect(self._files.directory / RUNTIME_SOCKET)) is not None:
            api.close()
            with suppress(ProcessLookupError):
                os.kill(api.pid, signal.SIGTERM)
            log.info("ingress.stopped")
        self._files.remove()
        self._silent_since_s, self._worker = None, ""
        self._has_failed &= bool(self._routed)
        self._changed.clear()
        self.served, self.certificates = {}, {}
        return True

    def _disconnect(self) -> None:
        if self._driver is not None:
            self._driver.api.close()
            self._driver = None

    # ---- reports -----------------------------------------------------------------------------------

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
