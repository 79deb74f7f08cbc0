"""The protocol between a build client and the node that runs the build.

It runs over the node's Unix socket or through a relay. A frame consists of a one-byte type, a four-byte length and the
payload. Frames are sent in this order:

    client  REQUEST          JSON: what to build, with a listing of each context
    node    NEED             JSON: the files that the node lacks, as indexes into the listings
    client  PART, LAST       the contents of those files, in the same order
    node    EVENT            JSON: progress, any number of times
    node    RESULT, FAILURE  JSON: the image or the error; this ends the stream

A main context without a listing is a URL, or else the client sends it after NEED as one archive.

A listing may have only the paths that the Dockerfile reads. If an ``ONBUILD`` trigger may read more, the FAILURE has
`needs_whole_context`, and the client starts again.

The node asks for a secret, a login or the presence of an SSH agent when it needs one. It sends a QUESTION, which is the
JSON `[topic, name]`, and waits for the ANSWER before it asks again.

During the build, the node may open connections to the client's SSH agent. AGENT_OPEN, AGENT_DATA and AGENT_CLOSE travel
in both directions and start with a four-byte connection number. The build is cancelled if the client disconnects.

Both sides validate what they receive.
"""

import json
from collections.abc import Iterator
from socket import socket
from typing import Any, Final

VERSION = 2
#: The name of the node's Unix socket for builds. It is in the same directory as the manager's socket.
SOCKET_NAME = "build.sock"

REQUEST, NEED, PART, LAST = b"W", b"N", b"P", b"L"
EVENT, RESULT, FAILURE = b"E", b"R", b"F"
AGENT_OPEN, AGENT_DATA, AGENT_CLOSE = b"O", b"D", b"C"
QUESTION, ANSWER = b"Q", b"A"
#: The topics of a QUESTION. The answer is Base64 for a secret, `[user name, password, identity token]` for a login, and
#: a Boolean for an SSH agent, or else null.
SECRET: Final = "secret"  # noqa: S105 -- the name of a topic
LOGIN: Final = "login"
AGENT: Final = "agent"

#: Maximum amount of file content per frame.
PART_BYTES = 1024 * 1024
#: The maximum size of a frame, which is large enough for the listings of the largest contexts.
FRAME_BYTES_MAX = 128 * 1024 * 1024
ENTRIES_MAX = 200_000
#: Maximum total size of the files in a build's contexts.
CONTEXT_BYTES_MAX = 4 * 1024**3
DOCKERFILE_BYTES_MAX = 1024 * 1024
IGNORE_BYTES_MAX = 1024 * 1024
#: A file modified this recently could change again with the same timestamps, so the next build sends it again.
RECENT_CHANGE_NS = 2_000_000_000
AGENT_CONNECTIONS_MAX = 32
AGENT_NUMBER_BYTES = 4

_HEADER_BYTES = 5


class SessionBroken(Exception):  # noqa: N818 -- the name is clear without a suffix
    """The peer has disconnected or violated the protocol."""


class BuildSession:
    """One end of the connection between a build client and a node, which sends and receives protocol frames.

    Args:
        connection: a connected stream socket. The caller closes it.
    """

    def __init__(self, connection: socket) -> None:
        self._connection = connection
        self._buffer = bytearray()

    def set_timeout(self, seconds: float | None) -> None:
        """Sets the timeout for sending and receiving. None disables it."""
        self._connection.settimeout(seconds)

    def send(self, kind: bytes, content: bytes = b"") -> None:
        """Sends one frame.

        Raises:
            SessionBroken: the peer has disconnected.
        """
        try:
            self._connection.sendall(frame(kind, content))
        except OSError as error:
            raise SessionBroken(f"the connection was lost: {error.strerror}") from error

    def send_json(self, kind: bytes, value: object) -> None:
        """Sends one frame of JSON; see `send`."""
        self.send(kind, encode_json(value))

    def receive(self) -> tuple[bytes, bytes]:
        """Returns the type and payload of the next frame.

        Raises:
            SessionBroken: the stream has ended, or the frame is invalid.
        """
        header = self._read_exactly(_HEADER_BYTES)
        length = int.from_bytes(header[1:], "big")
        if length > FRAME_BYTES_MAX:
            raise SessionBroken("the peer sent an invalid frame; check that both sides run the same version")
        return header[:1], self._read_exactly(length)

    def expect(self, kind: bytes) -> Any:
        """Returns the parsed JSON of the next frame, which must have the given type.

        Raises:
            SessionBroken: the frame is missing, has another type or is not valid JSON.
        """
        found, content = self.receive()
        if found != kind:
            raise SessionBroken(
                f"expected frame {kind!r} but got {found!r}; check that both sides run the same version"
            )
        return parse_json(content)

    def _read_exactly(self, count: int) -> bytes:
        buffer = self._buffer
        while len(buffer) < count:
            try:
                data = self._connection.recv(max(65536, min(count - len(buffer), PART_BYTES)))
            except OSError as error:
                raise SessionBroken(f"the other side has gone: {error.strerror or 'timed out'}") from error
            if not data:
                raise SessionBroken("the peer closed the connection")
            buffer += data
        taken = bytes(buffer[:count])
        del buffer[:count]
        return taken


class FailureFinder:
    """Scans a node's build output for the FAILURE frame, so that a relay of the raw bytes learns of a failure."""

    def __init__(self) -> None:
        self._buffer = bytearray()
        #: The number of bytes of the current, ignored frame that have yet to arrive.
        self._skipped_bytes = 0
        #: The frame's `code` and `message`; empty unless the build has failed.
        self.failure: dict[str, str] = {}

    def feed(self, data: bytes) -> None:
        """Scans the next bytes of the node's output, and sets `failure` once a FAILURE frame is complete."""
        buffer = self._buffer
        buffer += data[self._skipped_bytes :]
        self._skipped_bytes = max(self._skipped_bytes - len(data), 0)
        while len(buffer) >= _HEADER_BYTES:
            end = _frame_bytes(buffer)
            if buffer[:1] == FAILURE and end <= PART_BYTES:
                if len(buffer) < end:
                    return
                self.failure = parse_json(bytes(buffer[_HEADER_BYTES:end]))
            self._skipped_bytes = max(end - len(buffer), 0)
            del buffer[:end]


def frame(kind: bytes, content: bytes = b"") -> bytes:
    """Encodes one frame."""
    return kind + len(content).to_bytes(_HEADER_BYTES - 1, "big") + content


def _frame_bytes(buffer: bytearray) -> int:
    """Returns the size in bytes of the first frame in a buffer, including its header.

    While the header is incomplete, the result is larger than the buffer, so callers wait for more data.
    """
    return _HEADER_BYTES + int.from_bytes(buffer[1:_HEADER_BYTES], "big")


def take_frames(buffer: bytearray) -> Iterator[tuple[bytes, bytes]]:
    """Removes the complete frames from a buffer, and yields the type and payload of each."""
    while (end := _frame_bytes(buffer)) <= len(buffer):
        yield bytes(buffer[:1]), bytes(buffer[_HEADER_BYTES:end])
        del buffer[:end]
    if len(buffer) > FRAME_BYTES_MAX:
        raise SessionBroken("the peer sent an invalid frame")


def encode_json(value: object) -> bytes:
    """Encodes a value as compact JSON, for the payload of a frame."""
    return json.dumps(value, separators=(",", ":"), allow_nan=False).encode()


def parse_json(content: bytes) -> Any:
    """Parses the JSON payload of a frame.

    Raises:
        SessionBroken: the payload is not valid JSON.
    """
    try:
        return json.loads(content)
    except (ValueError, RecursionError) as error:
        raise SessionBroken(f"the peer sent invalid JSON: {error}") from error
