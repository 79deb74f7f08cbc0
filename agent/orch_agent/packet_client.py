"""The agent's client for the supervisor and the network process. `orch_kernel.packets.wire` describes the packets.

Either process may be restarted at any time. The client then fails the requests in flight with :class:`LinkLost` and
reconnects. Use ``on_connected`` to resynchronise state.
"""

import asyncio
import socket
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any

from orch_agent.errors import LinkLost, LinkRefused
from orch_kernel.buffers import enlarge_buffers
from orch_kernel.packets import wire
from orch_support import loggers

MAX_PACKET_BYTES = 8 * 1024 * 1024
MAX_IN_FLIGHT = 4096
RECONNECT_FIRST_S = 0.01
RECONNECT_LAST_S = 1.0
#: Linux rejects packets larger than the send buffer minus this many bytes (unix_dgram_sendmsg).
_SEND_RESERVE_BYTES = 32

type JsonObject = dict[str, Any]
log = loggers.get("packets")


class PacketConnection:
    """A Unix socket connection to the supervisor or the network process, which matches responses to requests.

    This is a base class. Subclasses decide when to connect and how to send.

    Args:
        path: the process's socket.
        on_event: called on the event loop for each event. It must not block.
        closed_message: the error message for the requests in flight when the process closes the connection.
    """

    def __init__(self, path: Path, on_event: Callable[[JsonObject], None] | None, closed_message: str) -> None:
        self.path = path
        self.on_event = on_event
        #: The number of responses received.
        self.responses = 0
        self._closed_message = closed_message
        self._socket: socket.socket | None = None
        self._sequence = 0
        self._in_flight: dict[int, asyncio.Future[JsonObject]] = {}
        self._lost = asyncio.Event()

    def _connect(self, buffer_bytes: int | None = None) -> None:
        connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC)
        try:
            if buffer_bytes is not None:
                enlarge_buffers(connection, buffer_bytes)
            connection.connect(str(self.path))
        except OSError:
            connection.close()
            raise
        self._socket = connection
        self._lost.clear()
        asyncio.get_running_loop().add_reader(connection.fileno(), self._readable)

    def _close_socket(self) -> None:
        assert self._socket is not None
        loop = asyncio.get_running_loop()
        loop.remove_reader(self._socket.fileno())
        loop.remove_writer(self._socket.fileno())
        self._socket.close()
        self._socket = None

    def _request(
        self, operation: str, fields: Mapping[str, object], send: Callable[[bytes], None]
    ) -> tuple[int, asyncio.Future[JsonObject]]:
        """Encodes a request and passes it to `send`. Returns its sequence number and a future for its response."""
        self._sequence += 1
        send(wire.encode_request(self._sequence, operation, fields))
        future: asyncio.Future[JsonObject] = asyncio.get_running_loop().create_future()
        self._in_flight[self._sequence] = future
        return self._sequence, future

    def _fail_requests(self, message: str) -> None:
        for future in self._in_flight.values():
            if not future.done():
                future.set_exception(LinkLost(message))

    def _readable(self) -> None:
        while self._socket is not None:
            try:
                packet = self._socket.recv(MAX_PACKET_BYTES)
            except BlockingIOError:
                return
            except OSError:
                packet = b""
            if not packet:
                self._lost.set()
                asyncio.get_running_loop().remove_reader(self._socket.fileno())
                self._fail_requests(self._closed_message)
                return
            self._dispatch(wire.decode(packet))

    def _dispatch(self, message: JsonObject) -> None:
        if "event" in message:
            if self.on_event is not None:
                self.on_event(message)
            return
        self.responses += 1
        future = self._in_flight.pop(message.get("seq", 0), None)
        if future is None or future.done():
            return  # The caller has stopped waiting.
        if "error" in message:
            error = message["error"]
            kind = str(error.get("kind", "error"))
            text = str(error.get("message", "no message"))
            future.set_exception(LinkRefused(kind, text, error.get("exit_code")))
        else:
            future.set_result(message.get("ok") or {})


class PacketLink(PacketConnection):
    """The agent's shared connection to the supervisor or the network process, which reconnects automatically.

    Args:
        name: the process's name in logs and errors ("runtime", "network").
        path: the process's socket.
        on_event: called on the event loop for each event. It must not block.
        on_connected: awaited after each connection, before other calls may proceed.
        max_request_bytes: the largest packet that the process accepts.
    """

    def __init__(
        self,
        name: str,
        path: Path,
        *,
        on_event: Callable[[JsonObject], None] | None = None,
        on_connected: Callable[[], Awaitable[None]] | None = None,
        max_request_bytes: int = MAX_PACKET_BYTES,
    ) -> None:
        super().__init__(path, on_event, f"the {name} process closed the connection")
        self.name = name
        #: The number of connections lost.
        self.disconnects = 0
        self.on_connected = on_connected
        self._max_request_bytes = max_request_bytes
        self._unsent: deque[bytes] = deque()
        self._ready = asyncio.Event()

    @property
    def connected(self) -> bool:
        """Whether the link is ready for calls."""
        return self._ready.is_set()

    async def run(self) -> None:
        """Connects to the process, and reconnects with backoff whenever the connection is lost, until cancelled."""
        delay_s = RECONNECT_FIRST_S
        try:
            while True:
                try:
                    self._connect(MAX_PACKET_BYTES)
                except OSError:
                    await asyncio.sleep(delay_s)
                    delay_s = min(delay_s * 2, RECONNECT_LAST_S)
                    continue
                delay_s = RECONNECT_FIRST_S
                try:
                    if self.on_connected is not None:
                        await self.on_connected()
                    self._ready.set()
                    await self._lost.wait()
                except LinkLost:
                    await asyncio.sleep(RECONNECT_FIRST_S)
                    continue
                except LinkRefused as error:
                    log.warning("link.handshake_refused", process=self.name, why=str(error))
                    await asyncio.sleep(RECONNECT_LAST_S)
                    continue
                finally:
                    self._disconnect("the connection was lost")
                log.warning("link.lost", process=self.name)
        finally:
            self._disconnect("the agent is stopping")

    async def call(
        self,
        operation: str,
        fields: Mapping[str, object] | None = None,
        *,
        timeout_s: float = 30.0,
        retry: bool = False,
    ) -> JsonObject:
        """Sends a request and returns the response.

        Args:
            operation: the name of the operation.
            fields: the request's fields.
            timeout_s: the total time allowed for connecting and receiving the response.
            retry: whether to retry until the timeout if the connection breaks.

        Raises:
            LinkLost: the connection broke or the call timed out. The operation may or may not have run, and is safe to
                retry.
            LinkRefused: the process returned an error, or the request is too large.
        """
        deadline = asyncio.timeout(timeout_s)
        try:
            async with deadline:
                while True:
                    if not self._ready.is_set():
                        await self._ready.wait()
                    try:
                        return await self.call_now(operation, fields)
                    except LinkLost:
                        if not retry:
                            raise
                    # The link still appears ready until `run` has noticed the loss.
                    await asyncio.sleep(RECONNECT_FIRST_S)
        except TimeoutError as error:
            if not deadline.expired():
                raise
            raise LinkLost(
                f"the {self.name} process did not respond to {operation!r} within {timeout_s:g} s"
            ) from error

    async def call_now(self, operation: str, fields: Mapping[str, object] | None = None) -> JsonObject:
        """Sends a request on the current connection, and waits for the response without a timeout.

        Unlike `call`, it does not wait for the link to become ready, so it can be used inside ``on_connected``. It
        raises `LinkLost` if there is no connection.
        """
        if self._socket is None or self._lost.is_set():  # Nothing would answer or fail a request on a lost connection.
            raise LinkLost(f"the {self.name} process is not connected")
        if len(self._in_flight) >= MAX_IN_FLIGHT:
            raise LinkLost(f"{MAX_IN_FLIGHT} requests to the {self.name} process are already pending")
        sequence, future = self._request(operation, fields or {}, self._send)
        try:
            return await future
        finally:
            self._in_flight.pop(sequence, None)

    def _disconnect(self, reason: str) -> None:
        self._ready.clear()
        if self._socket is not None:
            self._close_socket()
            self.disconnects += 1
        self._unsent.clear()
        self._fail_requests(f"{reason} during a request to the {self.name} process")

    def _send(self, packet: bytes) -> None:
        assert self._socket is not None
        buffer_bytes = self._socket.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF) - _SEND_RESERVE_BYTES
        limit_bytes = min(self._max_request_bytes, buffer_bytes)
        try:
            wire.check_size(packet, limit_bytes, f"the request to the {self.name} process")
        except wire.PacketError as error:
            advice = "raise the sysctl net.core.wmem_max" if limit_bytes == buffer_bytes else "make the service smaller"
            raise LinkRefused("too_large", f"{error}; {advice}") from error
        self._unsent.append(packet)
        # With earlier packets in the queue, the socket is already being watched.
        if len(self._unsent) == 1 and not self._write():
            asyncio.get_running_loop().add_writer(self._socket.fileno(), self._writable)

    def _write(self) -> bool:
        """Writes the queued packets to the socket. Returns True if all were sent, and False if the socket is full."""
        assert self._socket is not None
        while self._unsent:
            try:
                self._socket.send(self._unsent[0])
            except BlockingIOError:
                return False
            except OSError as error:
                self._lost.set()
                raise LinkLost(f"cannot send a request to the {self.name} process: {error}") from error
            self._unsent.popleft()
        return True

    def _writable(self) -> None:
        if self._socket is None:
            return
        try:
            done = self._write()
        except LinkLost:
            done = True  # `_disconnect` fails the pending requests.
        if done:
            asyncio.get_running_loop().remove_writer(self._socket.fileno())
