"""Polls nodes for the progress of image downloads, which is not recorded in the store."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Final

from orch._connection.connection import Connection
from orch._convergence.progress import ServiceConvergence, ServiceProgress
from orch._convergence.watch import StackState
from orch._node_calls import ask_nodes
from orch_model.images.image_mounts import all_images
from orch_proto.control_pb2 import NodeResponse
from orch_proto.node_pb2 import ImageTransfer, ImageTransfersCall, NodeCall
from orch_proto.objects_pb2 import Task
from orch_proto.types_pb2 import TASK_STATE_PREPARING, TASK_STATE_RUNNING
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
    transfer: ImageTransfer


class PullTracker:
    """Tracks the image downloads of a stack's tasks, by polling the nodes on which tasks are being prepared.

    Args:
        connection: used to call the nodes.
        state: the stack's services and tasks, which the caller keeps up to date.
    """

    def __init__(self, connection: Connection, state: StackState) -> None:
        self._connection = connection
        self._state = state
        self._responses: dict[str, NodeResponse] = {}

    async def run(self) -> None:
        """Polls the nodes for their download progress every `_POLL_S` seconds, until cancelled."""
        while True:
            await asyncio.sleep(_POLL_S)
            nodes = sorted({task.node_id for task in self._preparing()})[:_MAX_NODES]
            found = await asyncio.gather(*(self._call(node_id) for node_id in nodes))
            self._responses = {response.node_id: response for responses in found for response in responses}

    def slowest(self, services: Iterable[ServiceProgress]) -> dict[str, TaskTransfer]:
        """Returns the image download with the most bytes left for each service, by service name.

        Only services that are WORKING and report no failed task are included.
        """
        names = {each.name for each in services if each.status is ServiceConvergence.WORKING and not each.failing_task}
        found: dict[str, TaskTransfer] = {}
        for task in self._preparing():
            if task.service_name not in names:
                continue
            for download in self._downloads_of(task):
                largest = found.get(task.service_name)
                if largest is None or _remaining_bytes(download) >= _remaining_bytes(largest):
                    found[task.service_name] = download
        return found

    def _downloads_of(self, task: Task) -> Iterator[TaskTransfer]:
        if response := self._responses.get(task.node_id):
            for image in all_images(task.spec.container):
                if transfer := response.result.image_transfers.transfers.get(image.image_digest or image.image):
                    yield TaskTransfer(response.node_hostname, transfer)

    def _preparing(self) -> Iterator[Task]:
        for tasks in self._state.tasks.values():
            for task in tasks.values():
                if task.status.state == TASK_STATE_PREPARING and task.desired_state <= TASK_STATE_RUNNING:
                    yield task

    async def _call(self, node_id: str) -> list[NodeResponse]:
        call = NodeCall(image_transfers=ImageTransfersCall())
        action = "read the progress of image downloads"
        try:
            return await ask_nodes(self._connection, call, action, node_id, timeout_s=_TIMEOUT_S)
        except OrchError:
            return []  # Ignore the error: the task's state is shown instead, and the watch reports a lost manager.


def _remaining_bytes(download: TaskTransfer) -> int:
    return download.transfer.total_bytes - download.transfer.done_bytes
