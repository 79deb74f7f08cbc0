"""SSH agent forwarding for `RUN --mount=type=ssh`.

Keys never leave the client. Each connection from a step is tunnelled through the build session, and the client connects
it to its agent. See AGENT_OPEN in `orch_model.builds.session`.
"""

import contextlib
import os
import secrets
import socket
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

from orch_model.builds import session as protocol

#: The agent ID used when a mount specifies none.
DEFAULT_AGENT = "default"
_READ_BYTES = 64 * 1024

Send = Callable[[bytes, bytes], None]


class SshAgents:
    """The SSH agents that a client forwards to a build, by ID."""

    def __init__(self, has: Callable[[str], bool], send: Send) -> None:
        """Sets up the forwarding of a client's SSH agents.

        `has` returns whether the client offers the agent with a given ID. `send` sends a frame to the client, given its
        kind and content. Both must be thread-safe.
        """
        self.has = has
        self._send = send
        self._lock = threading.Lock()
        self._connections: dict[bytes, socket.socket] = {}
        self._last = 0

    @contextlib.contextmanager
    def listening(self, name: str, directory: Path, *, uid: int, gid: int, mode: int) -> Iterator[Path]:
        """Yields the path of a temporary socket in `directory` that forwards to the client's SSH agent `name`."""
        path = directory / secrets.token_hex(4)  # socket paths have a low length limit
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as listener:
            try:
                listener.bind(str(path))
                os.chown(path, uid, gid)
                path.chmod(mode)
                listener.listen()
                threading.Thread(target=self._accept, args=(listener, name), name="ssh-agent", daemon=True).start()
                yield path
            finally:
                with contextlib.suppress(OSError):
                    listener.shutdown(socket.SHUT_RDWR)  # wakes the thread that is blocked in accept
                path.unlink(missing_ok=True)

    def _accept(self, listener: socket.socket, name: str) -> None:
        with contextlib.suppress(OSError):
            while True:
                connection, _ = listener.accept()
                with self._lock:
                    if len(self._connections) >= protocol.AGENT_CONNECTIONS_MAX:
                        connection.close()
                        continue
                    self._last += 1
                    number = self._last.to_bytes(protocol.AGENT_NUMBER_BYTES, "big")
                    self._connections[number] = connection
                self._send(protocol.AGENT_OPEN, number + name.encode())
                threading.Thread(target=self._forward, args=(number, connection), name="ssh", daemon=True).start()

    def _forward(self, number: bytes, connection: socket.socket) -> None:
        with contextlib.suppress(OSError, protocol.SessionBroken):
            while data := connection.recv(_READ_BYTES):
                self._send(protocol.AGENT_DATA, number + data)
        with contextlib.suppress(protocol.SessionBroken):
            self._send(protocol.AGENT_CLOSE, number)
        self._close(number)

    def received(self, kind: bytes, content: bytes) -> None:
        """Passes data from the client's SSH agent to the step's connection, or closes that connection.

        `kind` and `content` are those of the client's frame. Frames for closed connections are ignored.
        """
        number, data = content[: protocol.AGENT_NUMBER_BYTES], content[protocol.AGENT_NUMBER_BYTES :]
        connection = self._connections.get(number)
        if connection is None:
            return
        if kind == protocol.AGENT_CLOSE:
            self._close(number)
            return
        with contextlib.suppress(OSError):
            connection.sendall(data)

    def _close(self, number: bytes) -> None:
        with self._lock:
            connection = self._connections.pop(number, None)
        if connection is not None:
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)
            connection.close()


NO_AGENTS = SshAgents(lambda _name: False, lambda _kind, _content: None)
