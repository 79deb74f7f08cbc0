"""The descriptor store, in which the keeper holds file descriptors while a managed process restarts.

A managed process inherits one end of a SOCK_SEQPACKET pair as descriptor 3. Each packet is one JSON message, and
descriptors are attached with SCM_RIGHTS. Every process has its own set of names.

From the keeper:

    {"name": N}                         at start-up, once per stored name, with its descriptors
    {"end": true}                       all stored names have been sent
    {"op": "exits"}                     the exit journal has grown (supervisor only)

To the keeper:

    {"op": "put", "name": N}            store the attached descriptors, replacing any with that name
    {"op": "drop", "name": N}           close the stored descriptors
    {"op": "enable", "name": N}         start another managed process and keep it running
    {"op": "disable", "name": N}        stop restarting a managed process
    {"op": "close", "name": N}          the same, and shut down and drop its stored sockets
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
#: The version of these messages, the exit journal and the command lines that the keeper runs. Incrementing it causes
#: the keeper to be replaced on upgrade, which may lose the exit codes of running containers. Prefer compatible changes.
PROTOCOL_VERSION = 2
#: The keeper reports its version in this environment variable.
PROTOCOL_VARIABLE = "ORCH_KEEPER_PROTOCOL"
CHANNEL_FD = 3
CHANNEL_VARIABLE = "ORCH_KEEPER_FD"
_TIMEOUT_S = 5.0


def send(
    channel: socket.socket, message: dict[str, object], descriptors: list[int] | None = None, flags: int = 0
) -> None:
    """Sends one message, optionally with descriptors."""
    data = json.dumps(message).encode()
    if descriptors:
        channel.sendmsg([data], [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", descriptors))], flags)
    else:
        channel.send(data, flags)


def receive(channel: socket.socket, flags: int = 0) -> tuple[dict[str, object] | None, list[int]]:
    """Returns the next message and its close-on-exec descriptors, or (None, []) at end of file."""
    data, ancillary, _, _ = channel.recvmsg(MAX_MESSAGE_BYTES, 256, socket.MSG_CMSG_CLOEXEC | flags)
    return (json.loads(data) if data else None), unpack_descriptors(ancillary)


def unpack_descriptors(ancillary: list[tuple[int, int, bytes]]) -> list[int]:
    """Returns the descriptors in the ancillary data from recvmsg."""
    descriptors = array.array("i")
    for level, kind, payload in ancillary:
        if level == socket.SOL_SOCKET and kind == socket.SCM_RIGHTS:
            descriptors.frombytes(payload[: len(payload) - len(payload) % 4])
    return list(descriptors)


class FdStore:
    """A client of the descriptor store. If it has no channel, it stores nothing.

    With `on_loss`, the store is best-effort: errors are passed to that callback, and a failed send closes the channel.
    Otherwise errors are raised, unless the keeper has died. The owner detects that by watching the channel.
    """

    def __init__(self, channel: socket.socket | None, on_loss: Callable[[Exception], None] | None = None) -> None:
        self._channel = channel
        self._on_loss = on_loss
        self._names: set[str] = set()
        #: The descriptors that `restore` received, by name. The caller must use or close them.
        self.restored: dict[str, list[int]] = {}

    @classmethod
    def from_environment(cls, on_loss: Callable[[Exception], None] | None = None) -> FdStore:
        """Returns a store on the channel that this process inherited, if any."""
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
        """The socket to the keeper. The store must have one."""
        assert self._channel is not None
        return self._channel

    def fileno(self) -> int:
        """Returns the channel's descriptor, which becomes readable when the keeper dies, or -1 without a keeper."""
        return -1 if self._channel is None else self._channel.fileno()

    def restore(self) -> dict[str, list[int]]:
        """Receives the descriptors that the previous process stored, and returns `restored`."""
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
        """Stores duplicates of the descriptors under `name`."""
        self._names.add(name)
        self._send("put", name, descriptors)

    def drop(self, name: str) -> None:
        """Releases the descriptors stored under `name`, if any."""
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
        """Disables a managed process, and makes its stored sockets refuse connections although it still has them."""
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
