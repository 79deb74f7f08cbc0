"""Forwards SSH agents to build steps. Private keys never leave the client."""

from __future__ import annotations

import os
import socket
import stat
import sys
import threading
from collections.abc import Mapping

from orch._builds.request import read_bytes
from orch_model.builds import session as protocol
from orch_model.builds.session import BuildSession, SessionBroken
from orch_rpc.errors import InvalidArgument

_READ_BYTES = 64 * 1024
_NUMBER_BYTES = 4


def agent_path(name: str, path: str) -> str:
    """Returns the agent socket or key file for an entry of `Build.agents`.

    Raises:
        InvalidArgument: the entry does not lead to an agent or a private key.
    """
    what = f"--ssh {name}={path}" if path else f"--ssh {name}"
    if sys.platform == "win32":
        raise InvalidArgument(what, "forwarding an agent needs Linux or macOS", "use --secret, or WSL")
    path = path or os.environ.get("SSH_AUTH_SOCK", "")
    if not path:
        raise InvalidArgument(what, "SSH_AUTH_SOCK is not set", 'start an agent: eval "$(ssh-agent)"; ssh-add')
    try:
        is_socket = stat.S_ISSOCK(os.stat(path).st_mode)
    except OSError as error:
        raise InvalidArgument(what, f"{path}: {error.strerror}", "specify an agent socket") from error
    if not is_socket and b"PRIVATE KEY" not in read_bytes(path, _READ_BYTES, "specify a private key"):
        raise InvalidArgument(what, f"{path} is neither an agent's socket nor a private key", "check the path")
    return path


class SshAgentProxy:
    """A proxy between build steps and the user's SSH agents.

    Args:
        session: the connection to the node.
        sockets: agent socket paths by ID.
    """

    def __init__(self, session: BuildSession, sockets: Mapping[str, str]) -> None:
        self._session = session
        self._sockets = sockets
        self._open: dict[bytes, socket.socket] = {}
        self._send_lock = threading.Lock()

    def received(self, kind: bytes, content: bytes) -> None:
        """Handles a frame from the node that opens, writes to or closes an agent connection."""
        number, rest = content[:_NUMBER_BYTES], content[_NUMBER_BYTES:]
        if kind == protocol.AGENT_OPEN:
            self._connect(number, self._sockets.get(rest.decode(), ""))
        elif (connection := self._open.get(number)) is not None:
            try:
                if kind == protocol.AGENT_DATA:
                    connection.sendall(rest)
                else:
                    connection.shutdown(socket.SHUT_RDWR)
            except OSError:  # the agent exited; the reader thread reports it
                return

    def close(self) -> None:
        """Ends the open agent connections, and with them their threads."""
        for number in list(self._open):
            self.received(protocol.AGENT_CLOSE, number)

    def _connect(self, number: bytes, path: str) -> None:
        connection = socket.socket(socket.AF_UNIX)
        try:
            connection.connect(path)
        except OSError:
            connection.close()
            self._send(protocol.AGENT_CLOSE, number)
            return
        self._open[number] = connection
        threading.Thread(target=self._forward, args=(number, connection), daemon=True).start()

    def _forward(self, number: bytes, connection: socket.socket) -> None:
        try:
            while data := connection.recv(_READ_BYTES):
                self._send(protocol.AGENT_DATA, number + data)
        except OSError:
            pass  # treated as end of file
        self._open.pop(number, None)
        connection.close()
        self._send(protocol.AGENT_CLOSE, number)

    def _send(self, kind: bytes, content: bytes) -> None:
        with self._send_lock:
            try:
                self._session.send(kind, content)
            except SessionBroken:
                return  # the build has finished
