"""The handle for the cluster as a whole."""

from __future__ import annotations

from orch._connection.connection import CALL_TIMEOUT_S, Connection
from orch_proto.control_pb2 import ClusterInfoRequest, ClusterInfoResponse, ReportRefusalRequest
from orch_rpc.errors import rpc_errors


class ClusterHandle:
    """The cluster as a whole: its settings, trust, events and backups."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    async def info(self, *, timeout_s: float = CALL_TIMEOUT_S) -> ClusterInfoResponse:
        """Returns the cluster, its managers, the usage of its quotas, and the numbers of its objects."""
        with rpc_errors("read the cluster state"):
            return await self._connection.control.ClusterInfo(ClusterInfoRequest(), timeout=timeout_s)

    async def report_refusal(self, subject: str, reason: str) -> None:
        """Records in the audit log that this program refused something, such as ``copy from web.1:/etc``."""
        with rpc_errors("record a denial"):
            await self._connection.control.ReportRefusal(ReportRefusalRequest(object=subject, reason=reason))
