"""``orch events``: follows the cluster's events, or the audit records of all managers."""

from __future__ import annotations

import argparse
import json
from typing import Final

from orch_cli.connection import connect
from orch_cli.errors import EXIT_ERROR, EXIT_OK, UsageError, warn
from orch_cli.handler import CommandHandler
from orch_cli.options.values import parse_filters, parse_time
from orch_cli.output.inspection import chosen_template
from orch_cli.output.objects import to_json
from orch_cli.output.units import format_time
from orch_model.enums import enum_word
from orch_proto.control_pb2 import AuditRecord
from orch_proto.types_pb2 import ObjectKind
from orch_support.clock import now_unix_ms

_AUDIT_FILTERS: Final = ("caller", "address", "action", "method", "object", "decision", "outcome")
_OUTCOMES: Final = {"OK": "done", "STARTED": "started", "CANCELLED": "cancelled"}


def _configure(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--audit", action="store_true", help="show the audit log of all managers (admins only)")
    parser.add_argument("--no-follow", action="store_true", help="with --audit: exit after the stored records")
    parser.add_argument(
        "--since", default="", metavar="TIME", help="with --audit: start at this time (2026-01-31T12:00:00Z or 10m)"
    )
    parser.add_argument("--until", default="", metavar="TIME", help="exit at this time")
    parser.add_argument(
        "-f", "--filter", metavar="KEY=VALUE", action="append", default=[], help="show only matching events"
    )
    parser.add_argument("--format", default="text", help="text, json or a Go template, such as {{.Action}}")


async def _run(arguments: argparse.Namespace) -> int:
    since, until = parse_time(arguments.since), parse_time(arguments.until)
    if arguments.audit:
        return await _show_audit_log(arguments, since, until)
    if arguments.no_follow:
        raise UsageError("cannot show events", "--no-follow applies only to the audit log", "add --audit")
    if 0 < until <= now_unix_ms() and not since:
        warn("the time of --until has passed, and past events are not stored")
        return EXIT_OK
    template = chosen_template(arguments.format)
    filters = parse_filters(arguments.filter, ("id", "name", "label", "stack", "service", "node"))
    async with connect(arguments) as cluster:
        async for event in cluster.cluster.events(*filters, since_unix_ms=since, until_unix_ms=until):
            kind = enum_word(ObjectKind, event.kind)
            if template:
                fields = {
                    "Type": kind,
                    "Action": event.action,
                    "Actor": {"ID": event.object_id, "Attributes": {**event.attributes, "name": event.object_name}},
                    "Reason": event.reason,
                    "Time": event.timestamp_unix_ms // 1000,
                    "TimeNano": event.timestamp_unix_ms * 10**6,
                }
                print(template.render(fields), flush=True)
            elif arguments.format == "json":
                print(json.dumps(to_json(event), ensure_ascii=False), flush=True)
            else:
                reason = f": {event.reason}" if event.reason else ""
                stamp = format_time(event.timestamp_unix_ms)
                print(f"{stamp} {kind} {event.object_name} {event.action}{reason}", flush=True)
    return EXIT_OK


async def _show_audit_log(arguments: argparse.Namespace, since_unix_ms: int, until_unix_ms: int) -> int:
    """Prints the stored records, then new ones. With ``--no-follow``, fails if a manager's records are missing."""
    filters = parse_filters(arguments.filter, _AUDIT_FILTERS)
    template = chosen_template(arguments.format)
    render = template.render if template else json.dumps
    is_complete = True
    async with connect(arguments) as cluster:
        follow = not arguments.no_follow
        async for page in cluster.cluster.audit_log(
            since_unix_ms=since_unix_ms, until_unix_ms=until_unix_ms, follow=follow
        ):
            is_complete = not page.missing_managers
            for record in page.records:
                if all(any(value in getattr(record, each.key) for value in each.values) for each in filters):
                    print(_as_text(record) if arguments.format == "text" else render(_fields(record)), flush=True)
    return EXIT_OK if is_complete else EXIT_ERROR


def _fields(record: AuditRecord) -> dict[str, object]:
    """Formats a record as it appears in the managers' audit files."""
    fields = {field.name: getattr(record, field.name) for field in record.DESCRIPTOR.fields}
    return fields | {"privileges": list(record.privileges)}


def _as_text(record: AuditRecord) -> str:
    """Formats a record as a sentence: who did what, and how it ended."""
    caller = f"{record.caller} from {record.address}" if record.address not in ("", "unix") else record.caller
    outcome = f"denied, {record.reason}" if record.decision == "denied" else _OUTCOMES.get(record.outcome, "")
    outcome = outcome or f"failed, {record.outcome.lower().replace('_', ' ')}"
    privileges = f" (privileges: {', '.join(record.privileges)})" if record.privileges else ""
    return f"{format_time(record.timestamp_unix_ms)} {caller}: {record.action}: {outcome}{privileges}"


EVENTS: Final = CommandHandler(_configure, _run)
