"""The descriptor store, in which the keeper (the container shim) holds file descriptors while a process restarts.

A *managed process* is a process that the keeper starts and restarts, such as the supervisor. It inherits one end of a
SOCK_SEQPACKET pair as descriptor 3. Each packet is one JSON message, and descriptors are attached with SCM_RIGHTS.
Every managed process has its own set of names.

From the keeper:

    {"name": N}                         at start-up, once per stored name, with its descriptors
    {"end": true}                       all stored names have been sent
    {"op": "exits"}                     the exit journal has grown (supervisor only)

To the keeper:

    {"op": "put", "name": N}            store the attached descriptors, replacing any with that name
    {"op": "drop", "name": N}           close the stored descriptors
    {"op": "enable", "name": N}         start another managed process and keep it running
    {"op": "disable", "name": N}        stop restarting a managed process
    {"op": "close", "name": N}          stop restarting a managed process, and shut down and drop its stored sockets
    {"op": "consumed", "offset": BYTES} the exit journal has been processed up to here (supervisor only)
    {"op": "shutdown"}                  stop the keeper (supervisor only)
"""

from __future__ import annotations

import array
import json
import os
import socket
from collections.abc import Callable

MAX_MESSAGE_BYTES = 4096
#: The version of the keeper's protocol, which covers these messages, the exit journal and the command lines that the
#: keeper runs. Incrementing it causes the keeper to be replaced on upgrade, which may lose the exit codes of running
#: containers. Prefer compatible changes.
PROTOCOL_VERSION = 2
#: The environment variable in which the keeper passes its protocol version to the processes that it starts.
PROTOCOL_VARIABLE = "ORCH_KEEPER_PROTOCOL"
CHANNEL_FD = 3
CHANNEL_VARIABLE = "ORCH_KEEPER_FD"
_TIMEOUT_S = 5.0


def send(
    channel: socket.socket, message: dict[str, object], descriptors: list[int] | None = None, flags: int = 0
) -> None:
    """Sends one JSON message over a Unix socket, with any file descriptors attached as SCM_RIGHTS."""
    data = json.dumps(message).encode()
    if descriptors:
        channel.sendmsg([data], [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", descriptors))], flags)
    else:
        channel.send(data, flags)


def receive(channel: socket.socket, flags: int = 0) -> tuple[dict[str, object] | None, list[int]]:
    """Receives one JSON message and the file descriptors attached to it, which are set to close-on-exec.

    Returns (None, []) if the peer has closed the socket.
    """
    data, ancillary, _, _ = channel.recvmsg(MAX_MESSAGE_BYTES, 256, socket.MSG_CMSG_CLOEXEC | flags)
    return (json.loads(data) if data else None), unpack_descriptors(ancillary)


def unpack_descriptors(ancillary: list[tuple[int, int, bytes]]) -> list[int]:
    """Returns the file descriptors (SCM_RIGHTS) in the ancillary data that recvmsg has returned."""
    descriptors = array.array("i")
    for level, kind, payload in ancillary:
        if level == socket.SOL_SOCKET and kind == socket.SCM_RIGHTS:
            descriptors.frombytes(payload[: len(payload) - len(payload) % 4])
    return list(descriptors)


class FdStore:
    """A client that stores file descriptors in the keeper, so that they survive a restart of this process.

    The keeper is the node's container shim, and `channel` is the socket to it. Without a channel, nothing is stored.

    With `on_loss`, the store is best-effort: errors are passed to that callback, and a failed send closes the channel.
    Without it, errors are raised, except those that mean that the keeper has died. The caller detects the keeper's
    death by watching the channel.
    """

    def __init__(self, channel: socket.socket | None, on_loss: Callable[[Exception], None] | None = None) -> None:
        self._channel = channel
        self._on_loss = on_loss
        self._names: set[str] = set()
        #: The descriptors that `restore` received, by name. The caller must use or close them.
        self.restored: dict[str, list[int]] = {}

    @classmethod
    def from_environment(cls, on_loss: Callable[[Exception], None] | None = None) -> FdStore:
        """Returns a client that uses the socket which this process inherited from the keeper.

        If the process was not started by a keeper, the client stores nothing.
        """
        number = os.environ.pop(CHANNEL_VARIABLE, "")
        if not number:
            return cls(None, on_loss)
        channel = socket.socket(fileno=int(number))
        channel.set_inheritable(False)
        if on_loss is not None:
            channel.settimeout(_TIMEOUT_S)
        return cls(channel, on_loss)

    @property
    def channel(self) -> socket.socket:
        """The socket to the keeper. Only use this property if the process was started by a keeper."""
        assert self._channel is not None
        return self._channel

    def fileno(self) -> int:
        """Returns the file descriptor of the socket to the keeper, or -1 if there is no keeper.

        The descriptor becomes readable when the keeper dies.
        """
        return -1 if self._channel is None else self._channel.fileno()

    def restore(self) -> dict[str, list[int]]:
        """Receives from the keeper the file descriptors that this process stored before it was restarted.

        Returns them by name. The same dict is available as `restored`.
        """
        try:
            while self._channel is not None:
                message, descriptors = receive(self._channel)
                if message is None or message.get("end"):
                    break
                self.restored[str(message["name"])] = descriptors
        except (OSError, ValueError, KeyError) as error:
            if self._on_loss is None:
                raise
            self._on_loss(error)
        self._names.update(self.restored)
        return self.restored

    def put(self, name: str, descriptors: list[int]) -> None:
        """Asks the keeper to store duplicates of the file descriptors under `name`, replacing any earlier entry."""
        self._names.add(name)
        self._send("put", name, descriptors)

    def drop(self, name: str) -> None:
        """Asks the keeper to close the file descriptors that it stores under `name`, if there are any."""
        if name in self._names:
            self._send("drop", name)
            self._names.discard(name)

    def enable_process(self, name: str) -> None:
        """Asks the keeper to start another managed process and keep it running."""
        self._send("enable", name)

    def disable_process(self, name: str) -> None:
        """Asks the keeper not to restart a managed process when it exits."""
        self._send("disable", name)

    def close_process(self, name: str) -> None:
        """Asks the keeper not to restart a managed process, and to shut down the sockets stored for it.

        The sockets then refuse connections, even while the process is still running and has them open.
        """
        self._send("close", name)

    def _send(self, operation: str, name: str, descriptors: list[int] | None = None) -> None:
        if self._channel is None:
            return
        try:
            send(self._channel, {"op": operation, "name": name}, descriptors)
        except OSError as error:
            if self._on_loss is not None:
                self._on_loss(error)
                self._channel.close()
                self._channel = None
            elif not isinstance(error, (BrokenPipeError, ConnectionResetError)):
                raise
