"""A blocking client for the JSON request protocol that `wire` defines.

Code on the agent's event loop uses `orch_agent.packet_client` instead.
"""

from __future__ import annotations

import socket
import time
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from typing import Any, ClassVar, Self

from orch_kernel.buffers import enlarge_buffers
from orch_kernel.packets import wire


class PacketClient(ABC):
    """The base class of blocking clients for the supervisor's or the network process's Unix socket.

    A subclass sets the server's name, the message size limit and the exceptions to raise. It is not thread-safe.
    """

    #: The server's name in error messages, and the advice to give if nothing listens on its socket.
    process: ClassVar[str]
    connect_advice: ClassVar[str]
    max_message_bytes: ClassVar[int]
    #: Raised if the process cannot be reached, closes the connection or does not respond in time.
    connection_error: ClassVar[type[Exception]]
    #: Raised if a packet is malformed or too large.
    packet_error: ClassVar[type[Exception]]

    def __init__(self, path: str, *, connect_timeout_s: float, timeout_s: float) -> None:
        self._peer = f"{self.process} at {path}"
        self._timeout_s = timeout_s
        self._seq = 0
        #: The responses that `wait` has not returned yet, by sequence number. They may arrive in any order.
        self._responses: dict[int, dict[str, Any]] = {}
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._socket.settimeout(connect_timeout_s)
        try:
            enlarge_buffers(self._socket, 2 * self.max_message_bytes)
            self._socket.connect(path)
        except OSError as error:
            self._socket.close()
            reason = error.strerror or error
            raise self.connection_error(f"cannot connect to {self._peer}: {reason}; {self.connect_advice}") from error

    @staticmethod
    @abstractmethod
    def rebuild_error(error: Mapping[str, Any]) -> Exception:
        """Converts the ``error`` field of a response into the exception that the client should raise."""

    def close(self) -> None:
        """Closes the connection."""
        self._socket.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def call(self, op: str, *, timeout_s: float | None = None, **fields: object) -> dict[str, Any]:
        """Sends a request and waits for its result."""
        return self.wait(self.send(op, descriptors=(), **fields), timeout_s)

    def send(self, op: str, *, descriptors: Sequence[int] = (), **fields: object) -> int:
        """Sends a request without waiting and returns its sequence number for `wait`."""
        self._seq += 1
        packet = wire.encode_request(self._seq, op, fields)
        try:
            wire.check_size(packet, self.max_message_bytes, "the request")
            self._socket.settimeout(self._timeout_s)
            wire.send(self._socket, packet, descriptors)
        except wire.PacketError as error:
            raise self.packet_error(str(error)) from error
        except OSError as error:
            raise self.connection_error(f"lost the connection to {self._peer}: {error}") from error
        return self._seq

    def wait(self, seq: int, timeout_s: float | None = None) -> dict[str, Any]:
        """Waits for the response to the request with the sequence number `seq`, and returns its result.

        If the server responds with an error, that error is raised. Events that arrive in the meantime are discarded.
        """
        deadline = time.monotonic() + (self._timeout_s if timeout_s is None else timeout_s)
        while seq not in self._responses:
            message = self._receive(deadline)
            if "event" not in message and isinstance(message.get("seq"), int):
                self._responses[message["seq"]] = message
        response = self._responses.pop(seq)
        if "error" in response:
            raise self.rebuild_error(response["error"])
        return response.get("ok") or {}

    def _receive(self, deadline: float) -> dict[str, Any]:
        # A timeout of 0 would make the socket non-blocking.
        self._socket.settimeout(max(deadline - time.monotonic(), 0.001))
        try:
            packet = self._socket.recv(self.max_message_bytes)
        except TimeoutError as error:
            raise self.connection_error(f"timed out waiting for {self._peer}") from error
        except OSError as error:
            raise self.connection_error(f"lost the connection to {self._peer}: {error}") from error
        if not packet:
            raise self.connection_error(f"{self._peer} closed the connection")
        try:
            return wire.decode(packet)
        except wire.PacketError as error:
            raise self.packet_error(str(error)) from error
