"""The agent's connection to the `fork_server`, which it starts on demand and which exits when it is idle."""

import asyncio
import socket
from collections.abc import Sequence
from typing import Final

from orch_kernel.interpreter import python_module
from orch_support.helper_protocol import STOP_GRACE_S, Fork, encode
from orch_support.waiting import exits_within

#: How long the fork server stays after a request. It uses 10 to 30 MiB, depending on the helpers that it has loaded.
IDLE_TIMEOUT_S: Final = 120.0
_MODULE: Final = "orch_agent.helpers.fork_server"
_RETRY_S: Final = 0.01


class ForkServer:
    """Sends requests to the fork server. A server that has died or has been idle is replaced by the next request."""

    def __init__(self) -> None:
        self._requests: socket.socket | None = None
        self._idle_at_s = 0.0
        #: One task for each server process. An idle server runs on until its last helper has exited.
        self._servers: set[asyncio.Task[None]] = set()

    async def send(self, request: Fork, descriptors: Sequence[int], *, stay_s: float = IDLE_TIMEOUT_S) -> None:
        """Asks for a fork, and keeps the server for at least `stay_s`. Without descriptors, it only imports."""
        while True:
            requests = self._requests or self._start()
            self._idle_at_s = max(self._idle_at_s, asyncio.get_running_loop().time() + stay_s)
            try:
                socket.send_fds(requests, [encode(request)], descriptors)
            except BlockingIOError:
                pass
            except ConnectionError:
                self._disconnect(requests)
            else:
                return
            await asyncio.sleep(_RETRY_S)

    async def stop(self) -> None:
        """Lets the fork server exit, and waits briefly for that."""
        for server in self._servers:
            server.cancel()
        await asyncio.gather(*self._servers, return_exceptions=True)

    def _start(self) -> socket.socket:
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        ours.setblocking(False)  # noqa: FBT003 -- positional-only parameter
        self._requests = ours
        self._idle_at_s = 0.0

        def forget(server: asyncio.Task[None]) -> None:
            self._servers.discard(server)
            self._disconnect(ours)
            theirs.close()

        server = asyncio.create_task(self._run(ours, theirs), name="fork-server")
        self._servers.add(server)
        server.add_done_callback(forget)
        return ours

    async def _run(self, ours: socket.socket, theirs: socket.socket) -> None:
        with theirs:
            process = await asyncio.create_subprocess_exec(
                *python_module(_MODULE),
                stdin=theirs.fileno(),
                stdout=asyncio.subprocess.DEVNULL,
                start_new_session=True,
            )
        loop = asyncio.get_running_loop()
        try:
            while process.returncode is None and loop.time() < self._idle_at_s:
                await exits_within(process, self._idle_at_s - loop.time())
            self._disconnect(ours)
            await process.wait()
        except asyncio.CancelledError:
            self._disconnect(ours)
            await exits_within(process, STOP_GRACE_S + 1)
            raise

    def _disconnect(self, requests: socket.socket) -> None:
        requests.close()
        if self._requests is requests:
            self._requests = None


FORK_SERVER: Final = ForkServer()
