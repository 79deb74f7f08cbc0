"""What a builder and the node that builds say to each other, over any stream of bytes both ways.

The stream is a unix socket of the node, or rides on a relay from elsewhere. Each frame is one byte for its kind, four
for the length of what follows, and that. In this order:

    the client                          the node
    WISH      what to build, as JSON;
              with a listing of each
              folder that it may read
                                        NEED      the files that it lacks, as JSON: positions in each listing
    PART, LAST  their contents in
              that order
                                        EVENT     what happens, as JSON, any number of times
                                        RESULT    the image, as JSON; or FAILURE; and the end of the stream

While it builds, the node may ask for connections to the client's ssh agent: AGENT_OPEN, AGENT_DATA and AGENT_CLOSE each
begin with four bytes for the connection's number, and go both ways. A client that goes away ends the build.

Both sides check what the other sends. The command line imports this each time: nothing here makes it start later.
"""

from __future__ import annotations

from orch_model.support import quick_json

TYPE_CHECKING = False
if TYPE_CHECKING:
    from _socket import socket
    from typing import Any

VERSION = 1
#: Beside the manager's socket of the same node.
SOCKET_NAME = "build.sock"

REQUEST, NEED, PART, LAST = b"W", b"N", b"P", b"L"
EVENT, RESULT, FAILURE = b"E", b"R", b"F"
AGENT_OPEN, AGENT_DATA, AGENT_CLOSE = b"O", b"D", b"C"

#: The most of a file in one frame.
PART_BYTES = 1024 * 1024
#: The listings of the largest folders.
FRAME_BYTES_MAX = 128 * 1024 * 1024
ENTRIES_MAX = 200_000
#: The files of a build's folders.
CONTEXT_BYTES_MAX = 4 * 1024**3
DOCKERFILE_BYTES_MAX = 1024 * 1024

_HEAD_BYTES = 5


class SessionBroken(Exception):  # noqa: N818 -- it says what happened
    """Raised when the other side has gone, or says what it may not."""


class BuildSession:
    """One side of a build's conversation.

    Args:
        connection: a connected stream socket; it stays the caller's.
    """

    def __init__(self, connection: socket) -> None:
        self._connection = connection
        self._buffer = bytearray()

    def set_timeout(self, seconds: float | None) -> None:
        """How long the other side may be silent, or may not listen; None: for ever."""
        self._connection.settimeout(seconds)

    def send(self, kind: bytes, content: bytes = b"") -> None:
        """Sends one frame.

        Raises:
            SessionBroken: the other side has gone.
        """
        try:
            self._connection.sendall(kind + len(content).to_bytes(_HEAD_BYTES - 1, "big") + content)
        except OSError as error:
            raise SessionBroken(f"the other side has gone: {error.strerror}") from error

    def send_json(self, kind: bytes, value: object) -> None:
        """Sends one frame of JSON; see `send`."""
        self.send(kind, quick_json.dumps(value))

    def receive(self) -> tuple[bytes, bytes]:
        """The next frame: its kind and content.

        Raises:
            SessionBroken: the stream has ended, or holds no frame.
        """
        head = self._take(_HEAD_BYTES)
        length = int.from_bytes(head[1:], "big")
        if length > FRAME_BYTES_MAX:
            raise SessionBroken("the other side sends what is no frame; are both of one version?")
        return head[:1], self._take(length)

    def expect(self, kind: bytes) -> Any:
        """The JSON of the next frame, which must be of a kind.

        Raises:
            SessionBroken: it is of another, or no JSON, or there is none.
        """
        found, content = self.receive()
        if found != kind:
            raise SessionBroken(f"the other side sends {found!r} where {kind!r} belongs; are both of one version?")
        return parse_json(content)

    def _take(self, count: int) -> bytes:
        buffer = self._buffer
        while len(buffer) < count:
            try:
                data = self._connection.recv(max(65536, min(count - len(buffer), PART_BYTES)))
            except OSError as error:
                raise SessionBroken(f"the other side has gone: {error.strerror or 'it is silent'}") from error
            if not data:
                raise SessionBroken("the other side ended the conversation")
            buffer += data
        taken = bytes(buffer[:count])
        del buffer[:count]
        return taken


class FailureFinder:
    """Finds the FAILURE frame in a node's output, for a relay that passes the bytes on."""

    def __init__(self) -> None:
        self._buffer = bytearray()
        #: The frame's `code` and `message`; empty unless the build has failed.
        self.failure: dict[str, str] = {}

    def feed(self, data: bytes) -> None:
        """Takes the next bytes of the stream."""
        buffer = self._buffer
        buffer += data
        while len(buffer) >= (end := _HEAD_BYTES + int.from_bytes(buffer[1:_HEAD_BYTES], "big")):
            if buffer[:1] == FAILURE:
                self.failure = parse_json(bytes(buffer[_HEAD_BYTES:end]))
            del buffer[:end]


def parse_json(content: bytes) -> Any:
    """JSON that came in a frame.

    Raises:
        SessionBroken: it is none.
    """
    try:
        return quick_json.loads(content)
    except (ValueError, RecursionError) as error:
        raise SessionBroken(f"the other side sends what is no JSON: {error}") from error
