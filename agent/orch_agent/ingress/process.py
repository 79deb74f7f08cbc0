"""Starts, reloads and stops HAProxy, and diagnoses why it cannot run.

HAProxy is a child of the keeper (the node's container shim), so it keeps running while the agent restarts.
"""

import asyncio
import errno
import json
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from orch_agent.errors import CannotServe
from orch_agent.ingress import config
from orch_agent.ingress.installation import Installation, find_haproxy
from orch_agent.ingress.launcher import (
    BACKENDS_DIRECTORY,
    CONFIG_FILE,
    LAUNCH_FILE,
    RUNTIME_SOCKET,
    SOCKET_VARIABLES,
    bind_port,
)
from orch_agent.ingress.maps import MAPS
from orch_agent.ingress.runtime_api import RuntimeApi
from orch_network.host.port_reservations import find_port_owner, is_listened_on
from orch_proto import defaults
from orch_support import loggers
from orch_support.state_files import replacing

log = loggers.get("ingress")
#: The pause after repeated failures to start, and the time for which the name of the process that uses a port is
#: cached.
_PAUSE_S: Final = 60.0
POLL_S: Final = 0.02


@dataclass(frozen=True, slots=True)
class HaproxyOptions:
    """The settings with which the agent runs HAProxy."""

    #: The ports for HTTP and for HTTPS.
    ports: tuple[int, int] = (defaults.HTTP_PORT, defaults.HTTPS_PORT)
    backends: int = defaults.PROXY_BACKENDS
    queue_timeout_ms: int = defaults.ROUTE_QUEUE_TIMEOUT_MS
    connection_limit: int = defaults.PROXY_CONNECTION_LIMIT
    start_ms: int = defaults.PROXY_START_MS
    #: The subnets that may use host names in .localhost and .internal, as the node itself can.
    local_clients: tuple[str, ...] = ()
    #: Returns the installed HAProxy, or raises `CannotServe` if the node cannot run it.
    find: Callable[[], Installation] = find_haproxy


def is_port_free(port: int) -> bool:
    """Returns whether HAProxy could bind a TCP port. The check does not keep other servers from binding the port."""
    try:
        for sock in bind_port(port):
            sock.close()
    except OSError as error:
        return error.errno != errno.EADDRINUSE
    return True


def _has_handler(pid: int, number: int) -> bool:
    """Returns whether a process has installed a handler for a signal; see proc_pid_status(5)."""
    mask = Path(f"/proc/{pid}/status").read_bytes().partition(b"\nSigCgt:")[2].split()[0]
    return bool(int(mask, 16) >> (number - 1) & 1)


class HaproxyFiles:
    """Manages the files in HAProxy's directory. It is on a tmpfs, and only root and HAProxy's group can read it."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory

    def has(self, name: str) -> bool:
        """Returns whether a file exists in HAProxy's directory."""
        return (self.directory / name).exists()

    def write(self, name: str, text: str) -> None:
        """Atomically creates or replaces a file in HAProxy's directory, readable by HAProxy's group."""
        with replacing(self.directory / name, durable=False) as stream:
            os.fchown(stream.fileno(), -1, self.directory.stat().st_gid)
            os.fchmod(stream.fileno(), 0o640)
            stream.write(text.encode())

    def keep_certificates(self, names: Collection[str]) -> None:
        """Deletes the PEM files in HAProxy's directory that are not in `names`."""
        for path in self.directory.glob("*.pem"):
            if path.name not in names:
                path.unlink()


class HaproxyProcess:
    """Controls the life cycle of the node's HAProxy process, which the keeper runs while `LAUNCH_FILE` exists.

    Args:
        directory: the directory for HAProxy's files, on a tmpfs.
        keep_running: with True, tells the keeper (the container shim) to run HAProxy. With False, tells it to close
            HAProxy's ports and not to restart HAProxy.
        options: the settings with which HAProxy is run.
    """

    def __init__(
        self, directory: Path, keep_running: Callable[[bool], Awaitable[object]], options: HaproxyOptions
    ) -> None:
        self.files = HaproxyFiles(directory)
        self._keep_running = keep_running
        self._options = options
        self._fixed = config.fixed_files(options.queue_timeout_ms, options.connection_limit, options.local_clients)
        #: Why this node cannot serve routes, and what to do about it. Empty if it can.
        self.problem = ""
        self._haproxy: Installation | None = None
        #: For each busy port, the process that uses it and the time of the lookup. This is cached because a lookup
        #: reads all of /proc.
        self._used_by: dict[int, tuple[str, float]] = {}
        self._has_told_keeper_to_close = False
        self._silent_since_s: float | None = None
        self._failed_starts = 0
        self._no_start_until_s = self._no_reload_until_s = 0.0

    @property
    def is_enabled(self) -> bool:
        """Whether HAProxy is meant to run, in which case the keeper keeps its ports open and restarts it."""
        return self.files.has(LAUNCH_FILE)

    async def check(self) -> None:
        """Checks whether HAProxy is installed and its ports are free, and stores any obstacle in `problem`.

        An HAProxy that is already enabled has no problem, even if its package has since been removed or broken.
        """
        problem = await asyncio.to_thread(self._find_problem)
        self.problem = "" if self.is_enabled else problem

    def _find_problem(self) -> str:
        try:
            self._haproxy = self._options.find()
        except CannotServe as error:
            self._haproxy = None
            return str(error)
        for port in self._options.ports:
            used_by, found_at_s = self._used_by.pop(port, ("", -_PAUSE_S))
            if not self.is_enabled and not is_port_free(port):
                if time.monotonic() - found_at_s >= _PAUSE_S:
                    # The name stays empty if a published port is in the way, because the managers already know about
                    # that conflict.
                    used_by = find_port_owner(("", "tcp", port)) if is_listened_on(port) else ""
                    found_at_s = time.monotonic()
                self._used_by[port] = used_by, found_at_s
                if used_by:
                    return f"port {port} is used by {used_by}; stop it, or move it to another port"
        if time.monotonic() < self._no_start_until_s:
            return "HAProxy does not start; the log of orch's runtime says why"
        return ""

    async def connect(self) -> RuntimeApi | None:
        """Returns a connection to HAProxy's runtime API, or None if HAProxy is not running."""
        return await RuntimeApi.connect(self.files.directory / RUNTIME_SOCKET)

    def record_answer(self) -> None:
        """Records that HAProxy has answered, which resets the start timeout and the count of failed starts."""
        self._silent_since_s = None
        self._failed_starts = 0

    async def start(self) -> None:
        """Writes HAProxy's initial files and asks the keeper to start it, unless `problem` prevents that.

        Call it repeatedly until HAProxy answers. If HAProxy does not answer within the start timeout, it is killed and
        started from scratch, with a pause after repeated failures.
        """
        now_s = time.monotonic()
        if self._silent_since_s is not None and now_s - self._silent_since_s > self._options.start_ms / 1000:
            log.error("ingress.not_answering", then="starting HAProxy afresh")
            self._failed_starts += 1
            self._no_start_until_s = now_s + _PAUSE_S if self._failed_starts > 1 else 0.0
            await self.terminate()
        if not self.is_enabled:
            await self.check()
            if self._haproxy is None or self.problem:
                return
            self._prepare(self._haproxy)
        if self._silent_since_s is None:
            self._has_told_keeper_to_close = False
            await self._keep_running(True)  # noqa: FBT003 -- a callback
            self._silent_since_s = now_s

    def _prepare(self, haproxy: Installation) -> None:
        backends = self.files.directory / BACKENDS_DIRECTORY
        shutil.rmtree(backends, ignore_errors=True)
        for directory, mode in ((self.files.directory, 0o710), (backends, 0o750)):
            directory.mkdir(exist_ok=True)
            os.chown(directory, -1, haproxy.group_id)
            directory.chmod(mode)
        files = dict.fromkeys((*MAPS, config.CERTIFICATE_LIST), "") | self._fixed
        files[CONFIG_FILE] = config.preparing_config(self._fixed[CONFIG_FILE])
        spare = {
            config.BackendKind.PLAIN: self._options.backends,
            config.BackendKind.COMPRESSING: min(self._options.backends, defaults.PROXY_COMPRESSING_BACKENDS),
        }
        files.update(config.backend_file(f"{kind}{number}") for kind in spare for number in range(spare[kind]))
        files[LAUNCH_FILE] = self._launch(haproxy)  # This file is written last, because it marks HAProxy as enabled.
        for name, text in files.items():
            self.files.write(name, text)

    def _launch(self, haproxy: Installation) -> str:
        user = {"user_id": haproxy.user_id, "group_id": haproxy.group_id}
        return json.dumps({"program": haproxy.path, "ports": self._options.ports, **user})

    @property
    def needs_restart(self) -> bool:
        """Whether HAProxy needs a fresh start: it is not enabled, or its path, user or ports have changed."""
        if not self.is_enabled:
            return True
        launch = (self.files.directory / LAUNCH_FILE).read_text()
        return self._haproxy is not None and launch != self._launch(self._haproxy)

    def reload_reason(self, info: dict[str, str]) -> str:
        """Returns why HAProxy needs a reload, given its ``show info`` fields, or "" if it is up to date."""
        if info.get("description") == config.PREPARING:
            return "it has its first routes"
        if self._haproxy is not None and info["Version"] != self._haproxy.version:
            return "another version is installed"
        # `config.fixed_files` puts a checksum of the configuration into its description.
        is_same = f"description {info.get('description')}\n" in self._fixed[CONFIG_FILE]
        return "" if is_same else "orch's configuration has changed"

    def write_config(self) -> None:
        """Writes this agent's version of HAProxy's configuration and scripts. It takes effect with the next reload."""
        for name, text in self._fixed.items():
            self.files.write(name, text)

    async def reload(self, api: RuntimeApi, reason: str) -> bool:
        """Reloads HAProxy, and returns whether a new process has taken over.

        If the reload fails, the old process keeps serving, and no reload is attempted for ten minutes.
        """
        if time.monotonic() < self._no_reload_until_s:
            return False
        log.info("ingress.reloading", why=reason)
        deadline_s = time.monotonic() + self._options.start_ms / 1000
        is_signalled = False
        while (await api.info())["Stopping"] == "0":
            # The master process ignores the signal until it has finished starting, which may be after its worker has.
            if not is_signalled and _has_handler(api.pid, signal.SIGUSR2):
                is_signalled = True
                os.kill(api.pid, signal.SIGUSR2)
            if time.monotonic() > deadline_s:
                log.error("ingress.reload_failed", why=await asyncio.to_thread(self._check_files))
                self._no_reload_until_s = deadline_s + 10 * _PAUSE_S
                return False
            await asyncio.sleep(POLL_S)
        return True

    def _check_files(self) -> str:
        """Validates HAProxy's files with ``haproxy -c``, and returns a text that explains why a reload has failed.

        A running HAProxy prints configuration errors only at its first start.
        """
        directory = self.files.directory
        program = self._haproxy.path if self._haproxy else "haproxy"
        environment = {"DIRECTORY": ".", "HTTPS_PORT": "1"} | dict.fromkeys(SOCKET_VARIABLES, "unix@/unused")
        command = [program, "-c", "-f", CONFIG_FILE, "-f", BACKENDS_DIRECTORY]
        try:
            result = subprocess.run(
                command, cwd=directory, env=environment, capture_output=True, text=True, check=False, timeout=10
            )
        except (OSError, subprocess.SubprocessError) as error:
            return str(error)
        alerts = [line.partition(" : ")[2] for line in result.stderr.splitlines() if line.startswith("[ALERT]")]
        return "; ".join(alerts[:3]) or "its files are valid, so it may lack memory or file descriptors"

    async def close_ports(self) -> None:
        """Tells the keeper to close HAProxy's listening ports and not to restart it.

        Open connections are still served.
        """
        if not self._has_told_keeper_to_close:
            await self._keep_running(False)  # noqa: FBT003 -- a callback
            self._has_told_keeper_to_close = True
        (self.files.directory / LAUNCH_FILE).unlink(missing_ok=True)

    async def terminate(self) -> None:
        """Closes HAProxy's ports, kills its processes and deletes its files.

        It uses SIGKILL, because a process that ignored the signal could not be found again once its files are gone.
        """
        try:
            await self.close_ports()
        finally:
            if (api := await self.connect()) is not None:
                api.close()
                with suppress(ProcessLookupError):
                    os.killpg(api.pid, signal.SIGKILL)
                log.info("ingress.stopped")
            shutil.rmtree(self.files.directory, ignore_errors=True)
            self._silent_since_s = None
            self._no_reload_until_s = 0.0
