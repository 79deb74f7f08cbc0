"""A dedicated connection to the supervisor for one client call. Closing it stops whatever it started.

The agent's shared connection (`orch_agent.packet_client`) is unsuitable because it reconnects and retries calls. An
interactive command cannot be retried and must not outlive its client.
"""

import asyncio
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Self

from orch_agent.errors import LinkLost
from orch_agent.packet_client import JsonObject, PacketConnection
from orch_kernel.packets import wire
from orch_runtime.names import EVENT_EXEC_STARTED

CALL_WAIT_S = 10.0


class SupervisorConnection(PacketConnection):
    """A connection to the supervisor for a single client call, used as an asynchronous context manager.

    Unlike the agent's shared connection, it never reconnects or retries.

    Args:
        path: the supervisor's socket.
    """

    def __init__(self, path: Path) -> None:
        super().__init__(path, self._on_event, "the runtime was restarted, which stopped the command; run it again")
        #: Set when the exec command that was sent on this connection has started.
        self.started = asyncio.Event()

    async def __aenter__(self) -> Self:
        try:
            self._connect()
        except OSError as error:
            raise LinkLost(f"cannot reach the runtime on this node: {error.strerror}; try again") from error
        return self

    async def __aexit__(self, *_: object) -> None:
        self._close_socket()
        for response in self._in_flight.values():
            response.cancel()

    def _on_event(self, message: JsonObject) -> None:
        if message["event"] == EVENT_EXEC_STARTED:
            self.started.set()

    def send(
        self, operation: str, fields: Mapping[str, object], descriptors: Sequence[int] = ()
    ) -> tuple[int, asyncio.Future[JsonObject]]:
        """Sends a request to the supervisor without waiting for the response.

        Returns:
            The request's sequence number, and a future for the response. The future raises LinkRefused or LinkLost if
            the request fails.

        Raises:
            LinkLost: the supervisor is unreachable.
        """
        if self._socket is None:
            raise LinkLost("the connection to the runtime is closed; try again")
        try:
            # Only a few requests are ever in flight, so they fit in the socket buffer.
            return self._request(operation, fields, partial(wire.send, self._socket, descriptors=descriptors))
        except OSError as error:
            raise LinkLost(f"lost the connection to the runtime: {error.strerror}; try again") from error

    async def call(self, operation: str, fields: Mapping[str, object]) -> JsonObject:
        """Sends a request to the supervisor, and waits up to `CALL_WAIT_S` for the response.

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
