"""A blocking client for the control socket of the network process.

Image builds and upgrades use this client. The agent has a separate, asynchronous client.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, override

from orch_kernel.packets.client import PacketClient
from orch_network import limits, protocol
from orch_network.errors import BY_KIND, ConnectionLost, InvalidRequest, NetworkError
from orch_network.protocol import Network, Task, to_json


class NetworkClient(PacketClient):
    """A blocking connection to the control socket of the network process.

    Each method raises the `NetworkError` that the process reports, or ConnectionLost if the process cannot be reached.
    """

    process = "the network process"
    connect_advice = "is it running?"
    max_message_bytes = limits.MAX_MESSAGE_BYTES
    connection_error = ConnectionLost
    packet_error = InvalidRequest

    def __init__(self, path: str, timeout_s: float = 10.0) -> None:
        super().__init__(path, connect_timeout_s=timeout_s, timeout_s=timeout_s)

    @staticmethod
    @override
    def rebuild_error(error: Mapping[str, Any]) -> NetworkError:
        """Reconstructs the network process's exception from the ``error`` field of a response."""
        error_type = BY_KIND.get(error.get("kind", ""), NetworkError)
        return error_type(error.get("message", "unknown failure"))

    def network_set(self, network: Network) -> None:
        """Creates a network on this node, or updates the network's settings."""
        self.call(protocol.OP_NETWORK_SET, network=to_json(network))

    def network_remove(self, network_id: str) -> None:
        """Removes a network from this node. Raises Conflict while a task or a published port still uses the network."""
        self.call(protocol.OP_NETWORK_REMOVE, id=network_id)

    def attach(self, task: Task) -> str:
        """Creates a task's network namespace, connects it to the task's networks, and returns its path."""
        return protocol.read_attached(self.call(protocol.OP_ATTACH, task=to_json(task)))

    def detach(self, task_id: str) -> None:
        """Disconnects a task from all its networks and releases its network namespace."""
        self.call(protocol.OP_DETACH, task_id=task_id)
