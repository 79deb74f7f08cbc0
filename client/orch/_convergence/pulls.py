"""Polls nodes for the progress of image downloads, which is not recorded in the store."""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from orch._connection.connection import Connection
from orch._node_calls import ask_nodes
from orch_proto.control_pb2 import NodeResponse, ServiceStatus
from orch_proto.node_pb2 import ImageTransfersCall, NodeCall, Progress
from orch_rpc.errors import OrchError

_POLL_S: Final = 0.5
_TIMEOUT_S: Final = 2.0
#: The most nodes to poll. Each service shows only one line of progress, so a sample is enough in a large cluster.
_MAX_NODES: Final = 16


@dataclass(frozen=True, slots=True)
class TaskTransfer:
    """The progress of an image download that a task is waiting for."""

    #: Host name of the task's node.
    node: str
    #: The phase of the download, and its progress in bytes.
    transfer: Progress


class PullTracker:
    """Tracks the image downloads of a wait, by polling the nodes on which tasks are being prepared."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        #: The latest status of the awaited services, which the caller keeps up to date.
        self.services: Sequence[ServiceStatus] = ()
        self._responses: list[NodeResponse] = []

    async def run(self) -> None:
        """Polls the nodes for their download progress every `_POLL_S` seconds, until cancelled."""
        while True:
            await asyncio.sleep(_POLL_S)
            nodes = sorted({node_id for each in self.services for node_id in each.preparing_node_ids})[:_MAX_NODES]
            found = await asyncio.gather(*(self._call(node_id) for node_id in nodes))
            self._responses = [response for responses in found for response in responses]

    def slowest(self) -> dict[str, TaskTransfer]:
        """Returns the image download with the most bytes left for each service that waits for one, by service name."""
        found: dict[str, TaskTransfer] = {}
        for service in self.services:
            downloads = [
                TaskTransfer(response.node_hostname, transfer)
                for response in self._responses
                if response.node_id in service.preparing_node_ids
                for image, transfer in response.result.image_transfers.transfers.items()
                if image in service.preparing_images
            ]
            if downloads:
                found[service.name] = max(downloads, key=_remaining_bytes)
        return found

    async def _call(self, node_id: str) -> list[NodeResponse]:
        call = NodeCall(image_transfers=ImageTransfersCall())
        action = "read the progress of image downloads"
        try:
            return await ask_nodes(self._connection, call, action, node_id, timeout_s=_TIMEOUT_S)
        except OrchError:
            return []  # Ignore the error: the task's state is shown instead, and the watch reports a lost manager.


def _remaining_bytes(download: TaskTransfer) -> int:
    return download.transfer.total_bytes - download.transfer.done_bytes
