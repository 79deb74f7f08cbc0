"""Writes a manager's audit log, with a rate limit: a caller's excess of denied calls is only counted."""

import asyncio
from collections import Counter
from collections.abc import Callable
from dataclasses import replace

from orch_manager.audit.files import AuditFiles
from orch_proto import defaults
from orch_proto.control_pb2 import AuditRecord
from orch_rpc.audit import AuditEntry, write_audit_line
from orch_rpc.caller_categories import is_admin
from orch_rpc.callers import CallerKind
from orch_rpc.errors import Denial
from orch_support import loggers

_log = loggers.get("audit")
#: The key of the rate limit: the caller and the method. The address is excluded so that anonymous callers cannot create
#: unlimited keys.
type _Key = tuple[str, str]


class AuditLog:
    """The audit log of one manager.

    Args:
        files: where records are kept.
        node_id: this manager's node.
        clock_unix_ms: returns the current time.
    """

    def __init__(self, files: AuditFiles, node_id: str, clock_unix_ms: Callable[[], int]) -> None:
        self._files = files
        self._node_id = node_id
        self._clock_unix_ms = clock_unix_ms
        self._failures: Counter[_Key] = Counter()
        self._last_suppressed: dict[_Key, AuditEntry] = {}

    def record(self, entry: AuditEntry) -> None:
        """Writes an entry to the audit log, unless the rate limit suppresses it.

        Only denials and failed anonymous calls are subject to the rate limit.
        """
        is_anonymous_failure = entry.caller.kind is CallerKind.ANONYMOUS and entry.outcome != "OK"
        if entry.denial or is_anonymous_failure:
            entry = replace(entry, denial=entry.denial or Denial.NOT_PERMITTED)
            key = (str(entry.caller), entry.method)
            self._failures[key] += 1
            if self._failures[key] > defaults.AUDIT_DENIALS:
                self._last_suppressed[key] = entry
                return
        self._write(entry)

    def end_window(self) -> None:
        """Ends a window of the rate limit: logs how many audit entries were suppressed, and resets the counts."""
        for key, last in self._last_suppressed.items():
            text = f"{self._failures[key] - defaults.AUDIT_DENIALS} more denials; the last: {last.action.text}"
            self._write(replace(last, outcome="SUPPRESSED", action=replace(last.action, text=text)))
        self._failures.clear()
        self._last_suppressed.clear()

    async def run(self) -> None:
        """Resets the rate limit at the end of each window, until cancelled."""
        while True:
            try:
                await asyncio.sleep(defaults.AUDIT_WINDOW_MS / 1000)
            finally:
                self.end_window()

    def _write(self, entry: AuditEntry) -> None:
        write_audit_line(entry)
        record = AuditRecord(
            timestamp_unix_ms=self._clock_unix_ms(),
            manager=self._node_id,
            caller=str(entry.caller),
            address=entry.caller.address,
            via=entry.caller.forwarded_by,
            method=entry.method,
            action=entry.action.text,
            object=entry.action.subject,
            object_id=entry.action.object_id,
            privileges=entry.privileges,
            decision="denied" if entry.denial else "allowed",
            outcome=entry.outcome,
            reason=entry.denial or "",
            duration_ms=round(entry.duration_s * 1000),
        )
        caller_kind = "admin" if is_admin(entry.caller) else entry.caller.kind
        try:
            self._files.append(f"{caller_kind}-{record.decision}", record)
        except OSError as error:
            # Administrators need the API to repair a full disk, so the call proceeds.
            _log.error("audit.write_failed", reason=error)
