"""Socket activation of the gateway, the process that serves the Docker API and the web UI.

While the gateway is not running, new connections wait in the listening sockets' queues.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import time
from collections.abc import AsyncIterator, Iterable
from pathlib import Path

from orch_agent.host.processes import RESTART_FIRST_S, RESTART_LAST_S, STEADY_S, stop_process
from orch_kernel.interpreter import python_module
from orch_model.gateway_listeners import GatewayListener, send_listener
from orch_support import loggers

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


def gateway_command(run_dir: Path, tls_names: Iterable[str], log_level: str) -> list[str]:
    """Returns the command line of the gateway process."""
    return python_module("orch_gateway", "--run-dir", str(run_dir), "--tls-names", *tls_names, "--log-level", log_level)


class GatewayActivator:
    """Owns the listening sockets of the Docker API and the web UI, and starts the gateway when a client connects."""

    def __init__(self, command: list[str]) -> None:
        self._command = command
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
        """Runs the gateway process until it exits. Returns why it failed, or "" if it exited because it was idle."""
        try:
            channel, child_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
            with channel, child_end:
                process = await asyncio.create_subprocess_exec(
                    *self._command, stdin=child_end.fileno(), env=os.environ | _ENVIRONMENT
                )
                log.info("process.started", name="gateway", pid=process.pid)
                sender = asyncio.create_task(self._send_listeners(channel))
                try:
                    status = await process.wait()
                finally:
                    sender.cancel()
                    await stop_process(process)
        except OSError as error:
            return str(error)
        return f"exit status {status}" if status else ""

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
