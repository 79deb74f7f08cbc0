"""A blocking client of the network process, for builds and upgrades. The agent's own client is asynchronous."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from orch_kernel.packets.client import PacketClient
from orch_network import limits, protocol
from orch_network.errors import BY_KIND, ConnectionLost, InvalidRequest, NetworkError
from orch_network.protocol import Network, Task, to_json


class NetworkClient(PacketClient):
    """A connection to the control socket. Methods raise the error that the process reports, or ConnectionLost."""

    process = "the network process"
    connect_advice = "is it running?"
    max_message_bytes = limits.MAX_MESSAGE_BYTES
    connection_error = ConnectionLost
    packet_error = InvalidRequest

    def __init__(self, path: str, timeout_s: float = 10.0) -> None:
        super().__init__(path, connect_timeout_s=timeout_s, timeout_s=timeout_s)

    @staticmethod
    def rebuild_error(error: Mapping[str, Any]) -> NetworkError:
        """Returns the exception that the network process raised."""
        error_type = BY_KIND.get(error.get("kind", ""), NetworkError)
        return error_type(error.get("message", "unknown failure"))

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
