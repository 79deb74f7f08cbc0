"""A dedicated supervisor connection for one client call. Closing it stops whatever was started on it.

The agent's shared link (`orch_agent.packet_client`) reconnects and retries calls. An interactive command cannot be
retried and must not outlive its client.
"""

from __future__ import annotations

import array
import asyncio
import json
import socket
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Self

from orch_agent.errors import LinkLost, LinkRefused
from orch_runtime.names import EVENT_EXEC_STARTED, MAX_MESSAGE_BYTES

CALL_WAIT_S = 10.0


class SupervisorConnection:
    """A connection to the supervisor, used as an asynchronous context manager.

    Args:
        path: the supervisor's socket.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC)
        self._sequence = 0
        self._pending: dict[int, asyncio.Future[dict[str, Any]]] = {}
        self.started = asyncio.Event()
        self._reader: asyncio.Task[None] | None = None

    async def __aenter__(self) -> Self:
        try:
            self._socket.connect(str(self._path))
        except OSError as error:
            self._socket.close()
            raise LinkLost(f"cannot reach the runtime on this node: {error.strerror}; try again") from error
        self._reader = asyncio.get_running_loop().create_task(self._read())
        return self

    async def __aexit__(self, *_: object) -> None:
        if self._reader is not None:
            self._reader.cancel()
            await asyncio.wait({self._reader})
        self._socket.close()
        for response in self._pending.values():
            response.cancel()

    def send(
        self, operation: str, fields: Mapping[str, object], descriptors: Sequence[int] = ()
    ) -> tuple[int, asyncio.Future[dict[str, Any]]]:
        """Sends a request and returns its sequence number and a future for the response.

        The future raises LinkRefused or LinkLost if the request fails.

        Raises:
            LinkLost: the supervisor is unreachable.
        """
        self._sequence += 1
        response: asyncio.Future[dict[str, Any]] = asyncio.get_running_loop().create_future()
        data = json.dumps({"seq": self._sequence, "op": operation, **fields}, separators=(",", ":")).encode()
        rights = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", descriptors))] if descriptors else []
        try:
            # Only a few requests are ever in flight, so they fit in the socket buffer.
            self._socket.sendmsg([data], rights)
        except OSError as error:
            raise LinkLost(f"lost the connection to the runtime: {error.strerror}; try again") from error
        self._pending[self._sequence] = response
        return self._sequence, response

    async def call(self, operation: str, fields: Mapping[str, object]) -> dict[str, Any]:
        """Sends a request and returns the response.

        Raises:
            LinkLost: no response arrived.
            LinkRefused: the supervisor returned an error.
        """
        _, response = self.send(operation, fields)
        try:
            async with asyncio.timeout(CALL_WAIT_S):
                return await response
        except TimeoutError as error:
            raise LinkLost(f"the runtime did not respond to {operation!r} within {CALL_WAIT_S:g} s") from error

    async def _read(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            try:
                packet = await loop.sock_recv(self._socket, MAX_MESSAGE_BYTES)
            except OSError:
                packet = b""
            if not packet:
                lost = LinkLost("the runtime was restarted, which stopped the command; run it again")
                for response in self._pending.values():
                    if not response.done():
                        response.set_exception(lost)
                return
            self._dispatch(json.loads(packet))

    def _dispatch(self, message: dict[str, Any]) -> None:
        if message.get("event") == EVENT_EXEC_STARTED:
            self.started.set()
            return
        response = self._pending.get(message.get("seq", 0))
        if response is None or response.done():
            return
        if "error" in message:
            error = message["error"]
            response.set_exception(
                LinkRefused(str(error.get("kind", "error")), str(error.get("message", "no message")))
            )
        else:
            response.set_result(message.get("ok") or {})
