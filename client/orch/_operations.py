"""The `client.operations` handle, which lists, follows and cancels the leader's work on volumes."""

import builtins
from contextlib import aclosing
from typing import Any

from orch._connection.connection import Connection
from orch._connection.notices import Notice
from orch._images.transfer import OnProgress, report_progress
from orch_proto.control_pb2 import ListOperationsRequest, OperationRequest
from orch_proto.objects_pb2 import Operation
from orch_rpc.errors import rpc_errors


class Operations:
    """Lists, follows and cancels operations: moves, restores, failovers, backups and other work on volumes.

    The leader runs an operation, so it continues if the call that has started it is cancelled. That call reports the
    operation's ID in `TransferProgress.operation_id`. Team members see only the operations of their team.
    """

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    async def list(self) -> builtins.list[Operation]:
        """Returns the running operations and the most recent finished ones, oldest first."""
        with rpc_errors("list the operations"):
            return list((await self._connection.control.ListOperations(ListOperationsRequest())).operations)

    async def wait(self, operation_id: str, *, on_progress: OnProgress = None) -> None:
        """Waits until an operation has ended. `on_progress` gets its progress reports, from the beginning.

        Raises:
            OrchError: there is no such operation, or it has failed with this error.
        """
        with rpc_errors(f"follow operation {operation_id}"):
            outputs: Any = self._connection.control.FollowOperation(OperationRequest(id=operation_id))
            async with aclosing(outputs):
                async for output in outputs:
                    if output.warning:
                        self._connection.on_notice(Notice(output.warning, is_warning=True))
                    else:
                        report_progress(output, on_progress)

    async def cancel(self, operation_id: str) -> Operation:
        """Cancels an operation, and returns its record. The volumes keep their data, and stopped tasks start again.

        Raises:
            NotFound: there is no such operation.
            FailedPrecondition: it has ended, or is already switching to the new data.
        """
        with rpc_errors(f"cancel operation {operation_id}"):
            return await self._connection.control.CancelOperation(OperationRequest(id=operation_id))
