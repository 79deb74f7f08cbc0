"""Reports requests that were denied on this node's local sockets to the cluster's audit log."""

import asyncio
import time
from collections.abc import Callable
from typing import Final

import grpc.aio

from orch_proto import defaults
from orch_proto.dispatcher_pb2 import NodeRefusal
from orch_proto.dispatcher_pb2_grpc import RelayStub
from orch_rpc.audit import AuditEntry, recording_to, write_audit_line
from orch_rpc.rate_limit import RateLimit
from orch_support import loggers

log = loggers.get("audit")
_RETRY_S: Final = 1.0


class RefusalReporter:
    """The daemon's audit sink. It logs audit entries, and also reports denied requests to the leader.

    Denials are rate-limited for each caller.

    Args:
        node_id: this node's ID.
        channel: returns the channel to the leader, or None while disconnected.
    """

    def __init__(self, node_id: str, channel: Callable[[], grpc.aio.Channel | None]) -> None:
        self._node_id = node_id
        self._channel = channel
        self._pending: asyncio.Queue[NodeRefusal] = asyncio.Queue(defaults.AUDIT_PENDING_DENIALS)
        self._limit = RateLimit(defaults.AUDIT_DENIALS * 1000 / defaults.AUDIT_WINDOW_MS, defaults.AUDIT_DENIALS)

    async def run(self) -> None:
        """Acts as this process's audit sink until cancelled, and sends each denial to the leader, with retries."""
        with recording_to(self._record):
            while True:
                refusal = await self._pending.get()
                while not await self._send(refusal):  # noqa: ASYNC110 -- a retry loop
                    await asyncio.sleep(_RETRY_S)

    def _record(self, entry: AuditEntry) -> None:
        if entry.denial:
            caller = str(entry.caller)
            now_s = time.monotonic()
            if self._limit.delay_s(caller, now_s):
                return
            self._limit.charge(caller, now_s)
            if not self._pending.full():
                self._pending.put_nowait(
                    NodeRefusal(
                        node_id=self._node_id,
                        caller=caller,
                        method=entry.method,
                        action=entry.action.text,
                        object=entry.action.subject,
                        reason=entry.denial,
                    )
                )
        write_audit_line(entry)

    async def _send(self, refusal: NodeRefusal) -> bool:
        """Reports one denied request to the leader. Returns False if that failed and should be retried."""
        if (channel := self._channel()) is None:
            return False
        call = RelayStub(channel).ReportNodeRefusal(refusal, timeout=defaults.RPC_TIMEOUT_MS / 1000)
        # Awaiting the call itself would cancel this task when the session closes the channel.
        code = await call.code()
        if code in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED, grpc.StatusCode.DEADLINE_EXCEEDED):
            return False
        if code is not grpc.StatusCode.OK:
            log.warning("audit.report_failed", reason=code.name)
        return True
