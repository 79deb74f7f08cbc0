"""A blocking client of the network process, for builds and upgrades. The agent's own client is asynchronous."""

from __future__ import annotations

import socket
from types import TracebackType
from typing import Any, Self

from orch_kernel.buffers import enlarge_buffers
from orch_network import limits, protocol
from orch_network.errors import ConnectionLost, NetworkError
from orch_network.protocol import Network, Task, to_json


class NetworkClient:
    """A connection to the control socket. Methods raise the error that the process reports, or ConnectionLost."""

    def __init__(self, path: str, timeout_s: float = 10.0) -> None:
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._socket.settimeout(timeout_s)
        self._seq = 0
        try:
            enlarge_buffers(self._socket, 2 * limits.MAX_MESSAGE_BYTES)
            self._socket.connect(path)
        except OSError as failure:
            self._socket.close()
            raise ConnectionLost(f"cannot reach the network process at {path}: {failure}; is it running?") from failure

    def close(self) -> None:
        """Closes the connection."""
        self._socket.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def call(self, op: str, **arguments: object) -> Any:
        """Calls an operation and returns the ``ok`` field of the response."""
        self._seq += 1
        packet = protocol.request(self._seq, op, **arguments)
        try:
            self._socket.send(packet)
            data = self._socket.recv(limits.MAX_MESSAGE_BYTES)
        except OSError as failure:
            raise ConnectionLost(
                f"{op}: the network process did not respond ({failure}); reconnect and retry"
            ) from failure
        if not data:
            raise ConnectionLost(f"{op}: the network process closed the connection; reconnect and retry")
        response = protocol.decode(data)
        if response.get("seq") != self._seq:
            raise NetworkError(f"{op}: the response has sequence number {response.get('seq')}, expected {self._seq}")
        return protocol.read_response(response)

    def network_set(self, network: Network) -> None:
        """Creates or updates a network."""
        self.call(protocol.OP_NETWORK_SET, network=to_json(network))

    def network_remove(self, network_id: str) -> None:
        """Removes a network that no task or port uses."""
        self.call(protocol.OP_NETWORK_REMOVE, id=network_id)

    def attach(self, task: Task) -> str:
        """Attaches a task and returns the path of its namespace."""
        return protocol.read_attached(self.call(protocol.OP_ATTACH, task=to_json(task)))

    def detach(self, task_id: str) -> None:
        """Detaches a task."""
        self.call(protocol.OP_DETACH, task_id=task_id)
