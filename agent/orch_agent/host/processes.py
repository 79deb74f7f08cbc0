"""Supervises orchd's child processes, and builds the command lines of the processes that the keeper runs."""

import asyncio
import os
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from subprocess import DEVNULL, PIPE

from orch_kernel.descriptors import pidfd_open
from orch_kernel.interpreter import upgradable_python_module
from orch_network.limits import PROXY_DIRECTORY
from orch_support import loggers
from orch_support.waiting import exits_within

log = loggers.get("processes")
RESTART_FIRST_S = 0.05
RESTART_LAST_S = 2.0
STEADY_S = 10.0
STOP_WAIT_S = 10.0
# After an upgrade, the running keeper still uses its old command lines. Do not rename these modules or add required
# options.
NETWORK_MODULE = "orch_network.netd"
PROXY_MODULE = "orch_network.proxy.main"
HAPROXY_MODULE = "orch_agent.ingress.launcher"


async def wait_for_exit(pid: int) -> None:
    """Waits until the process with this PID has exited. It need not be a child of this process.

    Raises:
        ProcessLookupError: the process does not exist.
    """
    loop = asyncio.get_running_loop()
    exited = asyncio.Event()
    pidfd = pidfd_open(pid)
    try:
        loop.add_reader(pidfd, exited.set)
        await exited.wait()
    finally:
        loop.remove_reader(pidfd)
        os.close(pidfd)


class ChildProcess:
    """A child process that is restarted whenever it exits, with backoff if it exits soon after starting.

    Args:
        name: the name used in logs.
        command: the command line.
        restart_command: the command line for restarts, if it differs.
        fatal_exit_codes: the exit codes after which the process must not be restarted.
        before_start: called in a thread before each start.
        on_ready: called when the process writes to its standard output, to say that it is ready.
        on_exit: called when the process has exited.
    """

    def __init__(
        self,
        name: str,
        command: Sequence[str],
        *,
        restart_command: Sequence[str] = (),
        fatal_exit_codes: Sequence[int] = (),
        before_start: Callable[[], None],
        on_ready: Callable[[], None],
        on_exit: Callable[[], None],
    ) -> None:
        self.name = name
        #: How many times the process has exited without being asked to.
        self.exits = 0
        self.pid: int | None = None
        self.failure = ""
        #: The most recent exit status, or None if the process has never exited.
        self.last_status: int | None = None
        self._command = list(command)
        self._restart_command = list(restart_command or command)
        self._fatal = frozenset(fatal_exit_codes)
        self._before_start, self._on_ready, self._on_exit = before_start, on_ready, on_exit

    async def run(self) -> None:
        """Keeps the child running until cancelled, then stops it."""
        delay_s = RESTART_FIRST_S
        while True:
            started_at = time.monotonic()
            code = await self._run_once()
            self.last_status = code
            self.exits += 1
            if code in self._fatal:
                self.failure = f"the {self.name} process refused to run (exit status {code}); see its log"
                log.error("process.refused", name=self.name, status=code)
                return
            if time.monotonic() - started_at > STEADY_S:
                delay_s = RESTART_FIRST_S
            log.warning("process.exited", name=self.name, status=code, restart_in_s=delay_s)
            await asyncio.sleep(delay_s)
            delay_s = min(delay_s * 2, RESTART_LAST_S)
            self._command = self._restart_command

    async def _run_once(self) -> int:
        await asyncio.to_thread(self._call, self._before_start)
        process = await asyncio.create_subprocess_exec(*self._command, stdin=DEVNULL, stdout=PIPE)
        self.pid = process.pid
        log.info("process.started", name=self.name, pid=process.pid)
        try:
            assert process.stdout is not None
            while await process.stdout.read(4096):
                self._call(self._on_ready)
            return await process.wait()
        except asyncio.CancelledError:
            await stop_process(process)
            raise
        finally:
            self.pid = None
            self._call(self._on_exit)

    def _call(self, step: Callable[[], None]) -> None:
        """Runs a step that works on the process's files. A failure, as on a full disk, must not end orchd."""
        try:
            step()
        except OSError as error:
            log.warning("process.files_unusable", name=self.name, why=str(error))


def describe_exit(status: int) -> str:
    """Returns a phrase for how a process ended, such as "exited with status 1". A negative status is a signal."""
    return f"was killed by signal {-status}" if status < 0 else f"exited with status {status}"


async def stop_process(process: asyncio.subprocess.Process) -> None:
    """Stops a process with SIGTERM, and with SIGKILL if it has not exited after `STOP_WAIT_S`."""
    if process.returncode is not None:
        return
    process.terminate()
    if not await exits_within(process, STOP_WAIT_S):
        process.kill()
        await process.wait()


def network_command(*, root: Path, node: str) -> list[str]:
    """Returns the command line of the network process, which the keeper runs."""
    return upgradable_python_module(NETWORK_MODULE, "--root", str(root), "--node", node)


def proxy_command(*, root: Path) -> list[str]:
    """Returns the command line of the port proxy, which the keeper runs when the network process needs it."""
    return upgradable_python_module(PROXY_MODULE, str(root / PROXY_DIRECTORY))


def haproxy_command(*, directory: Path) -> list[str]:
    """Returns the command line that starts HAProxy, which the keeper runs while the node has routes."""
    return upgradable_python_module(HAPROXY_MODULE, str(directory))
