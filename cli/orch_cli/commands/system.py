"""``orch version`` and ``orch events``."""

from __future__ import annotations

import argparse
import json
import sys
import time
from collections.abc import Coroutine
from typing import Any, Final

from orch._connection.reconnect import resuming
from orch_cli.commands.audit import show_audit_log
from orch_cli.connection import calling, connection_of, control, daemon
from orch_cli.errors import EXIT_OK, CliError, UsageError
from orch_cli.handler import CommandHandler
from orch_cli.output.inspection import chosen_template
from orch_cli.output.objects import to_json
from orch_cli.output.units import format_time
from orch_cli.queries import kind_name, parse_filters, parse_time_ms
from orch_proto.control_pb2 import EventsRequest
from orch_proto.daemon_pb2 import NodeInfoRequest
from orch_proto.version import VERSION


def _configure_version(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--client", action="store_true", help="show only the client version")
    parser.add_argument(
        "-f", "--format", default="text", help="text, json or a Go template, such as {{.Server.Version}}"
    )


def _run_version(arguments: argparse.Namespace) -> int | Coroutine[Any, Any, int]:
    """Prints the client version, and the daemon version if the daemon is running."""
    return _print_versions(arguments, "") if arguments.client else _query_version(arguments)


async def _query_version(arguments: argparse.Namespace) -> int:
    """Queries the daemon and prints both versions. A missing daemon is not an error."""
    server = ""
    try:
        async with daemon(arguments.host) as stub:
            with calling("query this node's daemon"):
                server = (await stub.NodeInfo(NodeInfoRequest(), timeout=5)).version
    except CliError as error:
        print(f"cannot get the daemon version: {error.why or error.what}", file=sys.stderr)
    return _print_versions(arguments, server)


def _print_versions(arguments: argparse.Namespace, server: str) -> int:
    if template := chosen_template(arguments.format):
        print(template.render({"Client": {"Version": VERSION}, **({"Server": {"Version": server}} if server else {})}))
    elif arguments.format == "json":
        print(json.dumps({"client": VERSION, "daemon": server or None}))
    else:
        print(f"orch {VERSION}")
        if server:
            print(f"orchd {server}")
    return EXIT_OK


def _configure_events(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--audit", action="store_true", help="show the audit log of all managers (admins only)")
    parser.add_argument("--no-follow", action="store_true", help="with --audit: exit after the stored records")
    parser.add_argument(
        "--since", default="", metavar="TIME", help="show events since this time (2026-01-31T12:00:00Z or 10m)"
    )
    parser.add_argument(
        "-f", "--filter", metavar="KEY=VALUE", action="append", default=[], help="show only matching events"
    )
    parser.add_argument("--format", default="text", help="text, json or a Go template, such as {{.Action}}")


async def _run_events(arguments: argparse.Namespace) -> int:

    since = parse_time_ms(arguments.since, time.time_ns() // 1_000_000)
    if arguments.audit:
        return await show_audit_log(arguments, since)
    if arguments.no_follow:
        raise UsageError("cannot show events", "--no-follow applies only to the audit log", "add --audit")
    template = chosen_template(arguments.format)
    filters = parse_filters(arguments.filter, ("id", "name", "label", "stack", "service", "node"))
    async with control(arguments.host) as stub:
        request = EventsRequest(since_unix_ms=since, filters=filters)
        gap = "events that occurred while contact was lost are not shown"
        async for event in resuming(
            connection_of(stub), lambda: stub.Events(request), "follow the events", gap_warning=gap
        ):
            if template:
                fields = {
                    "Type": kind_name(event.kind),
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
                print(f"{stamp} {kind_name(event.kind)} {event.object_name} {event.action}{reason}", flush=True)
    return EXIT_OK


SHOW_VERSION: Final = CommandHandler(_configure_version, _run_version)
EVENTS: Final = CommandHandler(_configure_events, _run_events)
