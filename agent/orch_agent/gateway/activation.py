"""Socket activation of the gateway, the process that serves the Docker API and the web UI.

While the gateway is not running, new connections wait in the listening sockets' queues.
"""

import asyncio
import contextlib
import os
import re
import socket
import time
from collections.abc import AsyncIterator, Iterable
from pathlib import Path

from orch_agent.host.accounts import Account
from orch_agent.host.processes import RESTART_FIRST_S, RESTART_LAST_S, STEADY_S, stop_process
from orch_kernel.interpreter import python_module
from orch_model.gateway_listeners import GatewayListener, send_listener
from orch_model.system_accounts import GATEWAY_USER
from orch_proto import defaults
from orch_support import loggers
from orch_support.units import format_size_bytes
from orch_support.waiting import exits_within

log = loggers.get("gateway")
_ENVIRONMENT = {
    # These save memory. Without them, aiohttp loads the public root certificates and each gRPC thread gets a heap.
    "SSL_CERT_FILE": os.devnull,
    "MALLOC_ARENA_MAX": "1",
    # Without these, the buffers of an upload go back to the kernel after each chunk: 25,000 page faults for 45 MB.
    "MALLOC_MMAP_THRESHOLD_": str(1 << 20),
    "MALLOC_TRIM_THRESHOLD_": str(4 << 20),
}
_SEND_RETRY_S = 0.05
#: About the fastest that the gateway can grow. Its memory is checked more often as it approaches its limit.
_GROWTH_BYTES_PER_S = 1 << 30
_SHORTEST_CHECK_S = 0.05


def gateway_command(run_dir: Path, tls_names: Iterable[str], log_level: str) -> list[str]:
    """Returns the command line of the gateway process."""
    directories = ("--run-dir", str(run_dir), "--own-dir", str(run_dir / GATEWAY_USER))
    return python_module("orch_gateway", *directories, "--tls-names", *tls_names, "--log-level", log_level)


def _memory_bytes(pid: int) -> int:
    """Returns the memory that a process has allocated and used, in RAM or in swap, or 0 if the process is gone."""
    with contextlib.suppress(OSError):
        status = Path(f"/proc/{pid}/status").read_bytes()
        return 1024 * sum(map(int, re.findall(rb"^(?:RssAnon|RssShmem|VmSwap):\s*(\d+)", status, re.MULTILINE)))
    return 0


async def _enforce_memory_limit(process: asyncio.subprocess.Process) -> bool:
    """Waits for the gateway to exit, or kills it at its memory limit. Returns whether it was killed.

    A resource limit would only make allocations fail, and a rootless node has no cgroup to put the gateway in.
    """
    while (free_bytes := defaults.GATEWAY_MEMORY_BYTES - _memory_bytes(process.pid)) > 0:
        if await exits_within(process, max(_SHORTEST_CHECK_S, free_bytes / _GROWTH_BYTES_PER_S)):
            return False
    with contextlib.suppress(ProcessLookupError):
        process.kill()
    await process.wait()
    return True


class GatewayActivator:
    """Owns the listening sockets of the Docker API and the web UI, and starts the gateway when a client connects.

    Args:
        command: the gateway's command line.
        account: the account that the gateway runs as.
        run_dir: the node's run directory, in which the gateway gets a directory of its own.
    """

    def __init__(self, command: list[str], account: Account, run_dir: Path) -> None:
        self.account = account
        self._command = account.command(command)
        self._own_dir = run_dir / GATEWAY_USER
        self._listeners: dict[GatewayListener, socket.socket] = {}
        self._listeners_changed = asyncio.Event()
        self._has_client = asyncio.Event()

    def add(self, listener: GatewayListener, listening: socket.socket) -> None:
        """Adds a socket for the gateway to serve, and takes ownership of it.

        It replaces any earlier one for `listener`.
        """
        self.remove(listener)
        listening.listen(socket.SOMAXCONN)  # Go clients fail at once if the queue of a Unix socket is full.
        self._listeners[listener] = listening
        self._watch(listening)
        self._listeners_changed.set()

    def remove(self, listener: GatewayListener) -> None:
        """Closes a listening socket, if it exists, and tells the gateway to close that socket's connections."""
        if listening := self._listeners.pop(listener, None):
            asyncio.get_running_loop().remove_reader(listening)
            listening.close()
            self._listeners_changed.set()

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Starts the gateway on demand while the block runs, then stops it and closes the listening sockets."""
        task = asyncio.create_task(self._run(), name="gateway-process")
        try:
            yield
        finally:
            task.cancel()
            await asyncio.wait({task})
            for listener in list(self._listeners):
                self.remove(listener)

    def _watch(self, listening: socket.socket) -> None:
        loop = asyncio.get_running_loop()

        def notice_client() -> None:
            loop.remove_reader(listening)
            self._has_client.set()

        loop.add_reader(listening, notice_client)

    async def _run(self) -> None:
        delay_s = RESTART_FIRST_S
        while True:
            await self._has_client.wait()
            started_at = time.monotonic()
            failure = await self._run_process()
            if not failure or time.monotonic() - started_at > STEADY_S:
                delay_s = RESTART_FIRST_S
            if failure:
                log.warning("process.exited", name="gateway", why=failure, restart_in_s=delay_s)
                if delay_s > 2 * RESTART_FIRST_S:  # at least three failures in a row
                    self._disconnect_waiting_clients()
                await asyncio.sleep(delay_s)
                delay_s = min(delay_s * 2, RESTART_LAST_S)
            self._has_client.clear()
            for listening in self._listeners.values():
                self._watch(listening)

    def _disconnect_waiting_clients(self) -> None:
        for listening in self._listeners.values():
            listening.settimeout(0)
            with contextlib.suppress(OSError):  # the queue is empty
                for _ in range(socket.SOMAXCONN):
                    listening.accept()[0].close()

    async def _run_process(self) -> str:
        """Runs the gateway process until it exits. Returns why it failed, or "" if it can be started again at once."""
        try:
            await asyncio.to_thread(self.account.hand_over, self._own_dir)
            channel, child_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
            with channel, child_end:
                process = await asyncio.create_subprocess_exec(
                    *self._command, stdin=child_end.fileno(), env=os.environ | _ENVIRONMENT
                )
                log.info("process.started", name="gateway", pid=process.pid)
                sender = asyncio.create_task(self._send_listeners(channel))
                try:
                    is_over_limit = await _enforce_memory_limit(process)
                finally:
                    sender.cancel()
                    await stop_process(process)
        except OSError as error:
            return str(error)
        if is_over_limit:
            why = f"it reached its memory limit of {format_size_bytes(defaults.GATEWAY_MEMORY_BYTES)}"
            log.warning("process.killed", name="gateway", why=why, then="the next connection starts it again")
            return ""
        return f"exit status {process.returncode}" if process.returncode else ""

    async def _send_listeners(self, channel: socket.socket) -> None:
        sent: dict[GatewayListener, socket.socket] = {}
        while True:
            self._listeners_changed.clear()
            try:
                for listener, _ in sent.items() - self._listeners.items():
                    send_listener(channel, listener, None)
                    del sent[listener]
                for listener, listening in self._listeners.items() - sent.items():
                    send_listener(channel, listener, listening)
                    sent[listener] = listening
            except OSError:  # the channel is full
                await asyncio.sleep(_SEND_RETRY_S)
            else:
                await self._listeners_changed.wait()
