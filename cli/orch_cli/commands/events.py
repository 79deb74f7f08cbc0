"""``orch events``: shows the cluster's past and new events, or the audit records of all managers."""

import argparse
import json
from typing import Final

from orch_cli.connection import connect
from orch_cli.errors import EXIT_ERROR, EXIT_OK, UsageError
from orch_cli.handler import CommandHandler
from orch_cli.options.filters import add_filter_option, read_filters, take_for_manager
from orch_cli.options.values import parse_time_range
from orch_cli.output.escaping import escape_line, strip_sequences
from orch_cli.output.inspection import chosen_template
from orch_cli.output.objects import to_json
from orch_cli.output.units import format_time
from orch_docker.filters import Filters, filter_keys
from orch_model.enums import enum_word
from orch_model.events import EVENT_FILTERS, describe_event
from orch_proto.control_pb2 import EVENT_LEVEL_CHANGE, EVENT_LEVEL_DETAIL, AuditRecord, ClusterEvent, EventLevel
from orch_proto.types_pb2 import OBJECT_KIND_TASK, ObjectKind
from orch_support.clock import now_unix_ms

#: Each of these filters looks for its value anywhere in the record's field of the same name.
_FIELD_FILTERS: Final = ("caller", "address", "action", "method", "object", "decision", "outcome")
_AUDIT_FILTERS: Final = filter_keys("user", *_FIELD_FILTERS)
_OUTCOMES: Final = {"OK": "done", "STARTED": "started", "CANCELLED": "cancelled"}


def _configure(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--audit",
        action="store_true",
        help=f"show the audit log of all managers (admins only); its filter keys are {', '.join(_AUDIT_FILTERS)}",
    )
    parser.add_argument("-a", "--all", action="store_true", help="include details, such as each step of each task")
    parser.add_argument("--no-follow", action="store_true", help="exit after the stored events")
    parser.add_argument("--since", default="", metavar="TIME", help="start at this time (2026-01-31T12:00:00Z or 12h)")
    parser.add_argument("--until", default="", metavar="TIME", help="end at this time")
    parser.add_argument("-n", "--tail", type=int, default=0, metavar="N", help="start with the last N events")
    add_filter_option(parser, EVENT_FILTERS)
    parser.add_argument("--format", default="text", help="text, json or a Go template, such as {{.Action}}")


async def _run(arguments: argparse.Namespace) -> int:
    since, until = parse_time_range(arguments.since, arguments.until, "cannot show events")
    if not 0 <= arguments.tail < 2**32 or (arguments.tail and arguments.audit):
        raise UsageError("cannot show events", "--tail takes a positive number, and does not apply to --audit")
    if arguments.audit:
        return await _show_audit_log(arguments, since, until)
    template = chosen_template(arguments.format)
    filters = take_for_manager(read_filters(arguments), *EVENT_FILTERS)
    printer = _EventPrinter(0 if arguments.all else now_unix_ms())
    async with connect(arguments) as cluster:
        async for event in cluster.cluster.events(
            *filters,
            since_unix_ms=since,
            until_unix_ms=until,
            last=arguments.tail,
            min_level=EVENT_LEVEL_DETAIL if arguments.all else EVENT_LEVEL_CHANGE,
            follow=not arguments.no_follow,
        ):
            if template:
                print(template.render(_event_fields(event)), flush=True)
            elif arguments.format == "json":
                print(json.dumps(to_json(event), ensure_ascii=False), flush=True)
            else:
                printer.add(event)
    printer.print_repeats()
    return EXIT_OK


def _event_fields(event: ClusterEvent) -> dict[str, object]:
    return {
        "Type": enum_word(ObjectKind, event.kind),
        "Action": event.action,
        "Actor": {"ID": event.object_id, "Attributes": {**event.attributes, "name": event.object_name}},
        "Reason": event.reason,
        "Level": enum_word(EventLevel, event.level),
        "Author": event.author,
        "Output": event.output,
        "Time": event.timestamp_unix_ms // 1000,
        "TimeNano": event.timestamp_unix_ms * 10**6,
    }


class _EventPrinter:
    """Prints cluster events as sentences, and collapses repeated task events such as those of a crash loop.

    Task events are repeats if they have the same service, action and reason. The first is printed, and the repeats are
    summarised in one line. Only events older than `fold_until_unix_ms` are collapsed.
    """

    def __init__(self, fold_until_unix_ms: int) -> None:
        self._fold_until_unix_ms = fold_until_unix_ms
        #: The task events since the last event of another kind. Maps (service, action, reason) to the number of repeats
        #: and the latest event.
        self._repeats: dict[tuple[str, str, str], tuple[int, ClusterEvent]] = {}

    def add(self, event: ClusterEvent) -> None:
        key = (event.attributes.get("service", ""), event.action, event.reason)
        if event.kind != OBJECT_KIND_TASK or event.timestamp_unix_ms >= self._fold_until_unix_ms:
            self.print_repeats()
        elif key in self._repeats:
            count, _ = self._repeats[key]
            self._repeats[key] = count + 1, event
            return
        else:
            self._repeats[key] = 0, event
        output = (f"    {line}" for line in strip_sequences(event.output).splitlines())
        print(_sentence(event), *output, sep="\n", flush=True)

    def print_repeats(self) -> None:
        for count, event in sorted(self._repeats.values(), key=lambda pair: pair[1].position):
            if count:
                print(_sentence(event) + (f" (the last of {count} repeats)" if count > 1 else ""), flush=True)
        self._repeats.clear()


def _sentence(event: ClusterEvent) -> str:
    kind = "event" if event.HasField("gap") else enum_word(ObjectKind, event.kind)
    return escape_line(f"{format_time(event.timestamp_unix_ms)} {kind} {event.object_name} {describe_event(event)}")


async def _show_audit_log(arguments: argparse.Namespace, since_unix_ms: int, until_unix_ms: int) -> int:
    """Prints the managers' audit records that match the filters, and then follows new records.

    With ``--no-follow``, it stops after the stored records, and returns an error status if a manager's records are
    missing.
    """
    filters = read_filters(arguments, _AUDIT_FILTERS)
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
                if _matches(record, filters):
                    print(_as_text(record) if arguments.format == "text" else render(_fields(record)), flush=True)
    return EXIT_OK if is_complete else EXIT_ERROR


def _matches(record: AuditRecord, filters: Filters) -> bool:
    """Returns whether an audit record passes all filters. Unlike ``caller``, ``user`` must match a whole name."""
    if not _contains(record.caller, [f"user {name} (" for name in filters.values("user")]):
        return False
    return all(_contains(getattr(record, key), filters.values(key)) for key in _FIELD_FILTERS)


def _contains(text: str, wanted: list[str]) -> bool:
    return not wanted or any(part in text for part in wanted)


def _fields(record: AuditRecord) -> dict[str, object]:
    """Returns an audit record as a dict, with the same fields as in the managers' audit files."""
    fields = {field.name: getattr(record, field.name) for field in record.DESCRIPTOR.fields}
    return fields | {"privileges": list(record.privileges)}


def _as_text(record: AuditRecord) -> str:
    """Formats an audit record as one line that says who did what, and with which outcome."""
    caller = f"{record.caller} from {record.address}" if record.address not in ("", "unix") else record.caller
    if record.decision == "denied":
        outcome = f"denied, {record.reason}"
    else:
        outcome = _OUTCOMES.get(record.outcome, f"failed, {record.outcome.lower().replace('_', ' ')}")
    privileges = f" (privileges: {', '.join(record.privileges)})" if record.privileges else ""
    return f"{format_time(record.timestamp_unix_ms)} {caller}: {record.action}: {outcome}{privileges}"


EVENTS: Final = CommandHandler(_configure, _run)
