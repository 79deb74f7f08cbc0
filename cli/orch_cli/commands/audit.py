"""``orch events --audit``: prints the audit records of all managers."""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
from typing import Final

from orch._connection.reconnect import retrying
from orch_cli.connection import connection_of, control
from orch_cli.errors import EXIT_ERROR, EXIT_OK
from orch_cli.output.inspection import chosen_template
from orch_cli.output.units import format_time
from orch_cli.queries import CALL_TIMEOUT_S, parse_filters
from orch_proto import defaults
from orch_proto.control_pb2 import AuditLogRequest, AuditRecord

_POLL_S: Final = 0.5
_FILTERS: Final = ("caller", "address", "method", "object", "decision", "outcome")


async def show_audit_log(arguments: argparse.Namespace, since_unix_ms: int) -> int:
    """Prints the stored records, then new ones. With ``--no-follow``, fails if a manager's records are missing."""
    filters = parse_filters(arguments.filter, _FILTERS)
    template = chosen_template(arguments.format)
    render = template.render if template else json.dumps
    request = AuditLogRequest(since_unix_ms=since_unix_ms)
    missing: set[str] = set()
    async with control(arguments.host) as stub:
        while True:
            page = await retrying(
                connection_of(stub), lambda: stub.AuditLog(request, timeout=CALL_TIMEOUT_S), "read the audit log"
            )
            for name in sorted(set(page.missing_managers) - missing):
                print(f"orch: manager {name} does not answer; its records are missing until it does", file=sys.stderr)
            missing = set(page.missing_managers)
            for record in page.records:
                if all(any(value in getattr(record, each.key) for value in each.values) for each in filters):
                    print(_as_text(record) if arguments.format == "text" else render(_fields(record)), flush=True)
            request.cursors.update(page.cursors)
            if len(page.records) < defaults.AUDIT_PAGE_RECORDS:
                if arguments.no_follow:
                    return EXIT_ERROR if missing else EXIT_OK
                await asyncio.sleep(_POLL_S)


def _fields(record: AuditRecord) -> dict[str, object]:
    """Formats a record as it appears in the managers' audit files."""
    return {field.name: getattr(record, field.name) for field in record.DESCRIPTOR.fields}


def _as_text(record: AuditRecord) -> str:
    names = ("caller", "address", "via", "manager", "object", "reason")
    pairs = (f"{name}={json.dumps(value, ensure_ascii=False)}" for name in names if (value := getattr(record, name)))
    return " ".join((format_time(record.timestamp_unix_ms), record.decision, record.method, record.outcome, *pairs))
