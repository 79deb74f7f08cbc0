"""A minimal gRPC client for calling buildx back over the connection that buildx has opened.

On that connection the roles are reversed: buildx is the gRPC server, and offers the build's files and secrets. This
module uses h2 instead of grpcio for speed, because a build context takes several messages for each file. See decision
107.

Source: gRPC over HTTP2 (PROTOCOL-HTTP2.md in gRPC's repository).
"""

import asyncio
import struct
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final, override
from urllib.parse import unquote

import grpc
import hpack
from google.protobuf.message import DecodeError, Message
from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.exceptions import ProtocolError
from h2.settings import SettingCodes

from orch_gateway.docker.buildx.tunnels import Tunnel, until_first_ends

#: The header of each gRPC message: a compression flag and the message's size in bytes.
_PREFIX: Final = struct.Struct(">?I")
#: The size limit for a received message. The largest that buildx sends is a secret of 500 KiB.
_MESSAGE_BYTES_MAX: Final = 1 << 20
#: The flow control window of each call: how much buildx may send before the gateway reads it.
_CALL_WINDOW_BYTES: Final = 512 * 1024
#: The flow control window of the whole connection. It is large so that an unread call cannot block other calls.
_CONNECTION_WINDOW_BYTES: Final = 1 << 30
#: How much input is parsed in one iteration of the event loop. Even this may be thousands of empty frames.
_BYTES_PER_ITERATION: Final = 32 * 1024
_FRAME_HEADER_BYTES: Final = 9
_FRAME_BYTES_MAX: Final = 16 * 1024
_SETTINGS: Final = 4
#: A frame type that is refused, because h2 keeps a stream for each PUSH_PROMISE frame until the peer acknowledges the
#: setting that forbids them.
_PUSH_PROMISE: Final = 5
_CONTINUATION: Final = 9
#: The limit on all SETTINGS frames of a connection. Go's gRPC sends one each time it raises its window, which it does a
#: few times.
_SETTINGS_BYTES_MAX: Final = 2048
#: The limit on consecutive CONTINUATION frames. With the first frame, it allows 64 KiB of headers, which is needed
#: because the errors of buildx carry a stack trace.
_CONTINUATIONS_MAX: Final = 3
_CODES: Final = {str(code.value[0]).encode(): code for code in grpc.StatusCode}


class CallFailed(Exception):  # noqa: N818
    """A call to buildx has failed: buildx returned an error, disconnected or violated the protocol."""

    def __init__(self, details: str, code: grpc.StatusCode = grpc.StatusCode.UNAVAILABLE) -> None:
        super().__init__(details or code.name)
        self.code = code


class _PlainEncoder(hpack.Encoder):
    """An HPACK header encoder that does not use Huffman coding.

    hpack's Huffman encoder takes quadratic time, and the client controls the length of some header values.
    """

    @override
    def encode(self, headers: Any, huffman: bool = False) -> bytes:
        return super().encode(headers, huffman)


class _FrameLimits:
    """Rejects incoming HTTP/2 frames that could make h2 use unbounded memory or CPU time.

    These are oversized frames, PUSH_PROMISE frames, and floods of SETTINGS or CONTINUATION frames. The frame format is
    in RFC 9113, section 4.1.
    """

    def __init__(self) -> None:
        self._header = b""
        self._payload_left_bytes = 0
        self._settings_bytes = 0
        self._continuations = 0

    def check(self, data: bytes) -> None:
        """Checks the frame headers in the next bytes received, and raises `ProtocolError` on a violation."""
        position = self._payload_left_bytes
        while position < len(data):
            missing_bytes = _FRAME_HEADER_BYTES - len(self._header)
            self._header += data[position : position + missing_bytes]
            if len(self._header) < _FRAME_HEADER_BYTES:
                position = len(data)
                break
            size_bytes = int.from_bytes(self._header[:3])
            self._check_frame(self._header[3], size_bytes)
            self._header = b""
            position += missing_bytes + size_bytes
        self._payload_left_bytes = position - len(data)

    def _check_frame(self, kind: int, size_bytes: int) -> None:
        if kind == _SETTINGS:
            self._settings_bytes += _FRAME_HEADER_BYTES + size_bytes
        self._continuations = self._continuations + 1 if kind == _CONTINUATION else 0
        is_repeated = self._settings_bytes > _SETTINGS_BYTES_MAX or self._continuations > _CONTINUATIONS_MAX
        if size_bytes > _FRAME_BYTES_MAX or is_repeated or kind == _PUSH_PROMISE:
            raise ProtocolError


class Channel:
    """A gRPC client channel to buildx: an HTTP/2 connection over a `Tunnel`.

    Its calls make progress only while `run` is running.
    """

    def __init__(self, tunnel: Tunnel) -> None:
        self._tunnel = tunnel
        self.connection = H2Connection(H2Configuration(client_side=True))
        self.connection.encoder = _PlainEncoder()
        self.connection.initiate_connection()
        self.connection.update_settings(
            {SettingCodes.INITIAL_WINDOW_SIZE: _CALL_WINDOW_BYTES, SettingCodes.ENABLE_PUSH: 0}
        )
        self.connection.increment_flow_control_window(_CONNECTION_WINDOW_BYTES)
        #: The calls that have not ended, by stream ID.
        self.calls: dict[int, Call[Any]] = {}
        #: Set when the connection may have something to send.
        self.has_output = asyncio.Event()
        #: Cleared while a write to the tunnel is blocked because buildx reads slowly. It provides backpressure.
        self.is_drained = asyncio.Event()
        self._is_closed = False

    async def run(self) -> None:
        """Sends and receives frames until buildx disconnects or violates HTTP/2, then fails all open calls."""
        self.has_output.set()
        try:
            await until_first_ends(self._send(), self._receive())
        finally:
            self._is_closed = True
            self.is_drained.set()
            for call in list(self.calls.values()):
                call.end(CallFailed("it has disconnected"))

    def call[Response: Message](
        self, method: str, response: type[Response], metadata: Sequence[tuple[str, str]] = ()
    ) -> Call[Response]:
        """Starts a gRPC call to buildx and returns it. The caller must close the call.

        If the call cannot start, the error is raised later, by `Call.read`.
        """
        headers = [(":method", "POST"), (":scheme", "http"), (":path", method), (":authority", "localhost")]
        headers += [("te", "trailers"), ("content-type", "application/grpc"), *metadata]
        call = Call(self, self.connection.get_next_available_stream_id(), response)
        try:
            if self._is_closed:
                call.end(CallFailed("it has disconnected"))
            else:
                self.connection.send_headers(call.stream_id, headers)
                self.calls[call.stream_id] = call
                self.has_output.set()
        except ProtocolError:
            call.end(CallFailed("it accepts no more calls"))
        return call

    async def _send(self) -> None:
        while True:
            self.is_drained.set()
            await self.has_output.wait()
            self.has_output.clear()
            if data := self.connection.data_to_send():
                self.is_drained.clear()
                await self._tunnel.write(data)

    async def _receive(self) -> None:
        limits = _FrameLimits()
        with suppress(ProtocolError):
            while data := await self._tunnel.read():
                limits.check(data)
                for start in range(0, len(data), _BYTES_PER_ITERATION):
                    for event in self.connection.receive_data(data[start : start + _BYTES_PER_ITERATION]):
                        self._dispatch(event)
                    self.has_output.set()
                    await asyncio.sleep(0)
                    # Stop reading while writes are blocked, or the replies to the peer's pings would pile up.
                    await self.is_drained.wait()

    def _dispatch(self, event: events.Event) -> None:
        if isinstance(event, events.WindowUpdated | events.RemoteSettingsChanged):
            for call in self.calls.values():
                call.may_send.set()
        elif (stream_id := getattr(event, "stream_id", 0)) in self.calls:
            self.calls[stream_id].receive(event)


class Call[Response: Message]:
    """One bidirectional streaming gRPC call to buildx. One asyncio task may read while another writes."""

    def __init__(self, channel: Channel, stream_id: int, response: type[Response]) -> None:
        self.stream_id = stream_id
        #: Set when the flow control window may have grown, so that a blocked `write` can try again.
        self.may_send = asyncio.Event()
        self._channel = channel
        self._response = response
        self._received = bytearray()
        self._unacknowledged_bytes = 0
        self._has_news = asyncio.Event()
        self._headers: dict[bytes, bytes] = {}
        self._has_ended = False
        self._failure: CallFailed | None = None

    async def read(self) -> Response | None:
        """Waits for the next message from buildx, and returns None once the call has ended successfully.

        Raises:
            CallFailed: the call has failed, or the message is malformed, compressed or too large.
        """
        while (message := self._take_message()) is None:
            if self._failure:
                raise self._failure
            if self._has_ended:
                return None
            # Reopen the window only when the reader needs more, so that a call buffers at most one message plus one
            # window.
            self._acknowledge()
            self._has_news.clear()
            await self._has_news.wait()
        return message

    async def write(self, *messages: Message, is_last: bool = False) -> None:
        """Sends messages to buildx, and waits whenever flow control requires it.

        `is_last` closes the sending side afterwards. If the call has ended, the messages are dropped silently, and
        `read` reports why.
        """
        encoded = [message.SerializeToString() for message in messages]
        data = b"".join(_PREFIX.pack(False, len(each)) + each for each in encoded)  # noqa: FBT003 -- a field
        connection = self._channel.connection
        with suppress(ProtocolError):
            while data:
                await self._channel.is_drained.wait()
                if self._has_ended:
                    return
                size = min(connection.local_flow_control_window(self.stream_id), connection.max_outbound_frame_size)
                if size > 0:
                    connection.send_data(self.stream_id, data[:size], end_stream=is_last and len(data) <= size)
                    data = data[size:]
                    self._channel.has_output.set()
                else:
                    self.may_send.clear()
                    await self.may_send.wait()

    def close(self) -> None:
        """Cancels the call if it is still running, and discards unread messages."""
        self.end(CallFailed("the call was cancelled", grpc.StatusCode.CANCELLED))
        self._received.clear()

    def receive(self, event: events.Event) -> None:
        """Handles an h2 event on this call's stream: data, headers, the end of the stream or a reset."""
        match event:
            case events.DataReceived():
                self._received += event.data
                self._unacknowledged_bytes += event.flow_controlled_length
                self._has_news.set()
            case events.ResponseReceived() | events.TrailersReceived():
                self._headers = dict(event.headers)
            case events.StreamEnded():
                code = _CODES.get(self._headers.get(b"grpc-status", b""), grpc.StatusCode.UNKNOWN)
                details = unquote(self._headers.get(b"grpc-message", b""))
                self.end(None if code is grpc.StatusCode.OK else CallFailed(details, code))
            case events.StreamReset():
                self.end(CallFailed("it has ended the transfer"))

    def end(self, failure: CallFailed | None) -> None:
        """Ends the call with an error, or successfully if `failure` is None, and frees its HTTP/2 stream.

        Only the first outcome counts. `read` reports it after the messages that have already arrived.
        """
        if self._has_ended:
            return
        self._has_ended, self._failure = True, failure
        self._has_news.set()
        self.may_send.set()
        if self._channel.calls.pop(self.stream_id, None):
            with suppress(ProtocolError):  # raised if both sides have already closed the stream
                self._channel.connection.reset_stream(self.stream_id, ErrorCodes.CANCEL)
            self._acknowledge()

    def _acknowledge(self) -> None:
        with suppress(ProtocolError):
            self._channel.connection.acknowledge_received_data(self._unacknowledged_bytes, self.stream_id)
        self._unacknowledged_bytes = 0
        self._channel.has_output.set()

    def _take_message(self) -> Response | None:
        if len(self._received) < _PREFIX.size:
            return None
        is_compressed, size_bytes = _PREFIX.unpack_from(self._received)
        if is_compressed or size_bytes > _MESSAGE_BYTES_MAX:
            raise CallFailed(f"its message is compressed, or larger than {_MESSAGE_BYTES_MAX} bytes")
        end = _PREFIX.size + size_bytes
        if len(self._received) < end:
            return None
        try:
            message = self._response.FromString(bytes(self._received[_PREFIX.size : end]))
        except DecodeError as error:
            raise CallFailed("its message is malformed") from error
        del self._received[:end]
        return message
