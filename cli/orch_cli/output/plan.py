"""Formats the changes to a stack that ``orch deploy`` makes or ``orch plan`` predicts."""

from collections.abc import Iterable
from typing import Final

from orch_model.enums import enum_word
from orch_model.services.canary import next_steps
from orch_proto.control_pb2 import (
    CHANGE_KIND_CREATE,
    CHANGE_KIND_NONE,
    CHANGE_KIND_REMOVE,
    CHANGE_KIND_REPLACE,
    CHANGE_KIND_UPDATE,
    Grant,
    ObjectChange,
    PlacementPlan,
    PlanStackResponse,
)
from orch_proto.types_pb2 import ObjectKind
from orch_support.text import counted

_MARKS: Final = {
    CHANGE_KIND_NONE: ("=", "keep"),
    CHANGE_KIND_CREATE: ("+", "create"),
    CHANGE_KIND_UPDATE: ("~", "change in place"),
    CHANGE_KIND_REPLACE: ("±", "replace the tasks"),
    CHANGE_KIND_REMOVE: ("-", "remove"),
}
_VERBS: Final = {
    CHANGE_KIND_CREATE: "Creating",
    CHANGE_KIND_UPDATE: "Updating",
    CHANGE_KIND_REPLACE: "Updating",
    CHANGE_KIND_REMOVE: "Removing",
}
#: The order in which Docker prints changes.
_ORDER: Final = ("stack", "network", "volume", "secret", "config", "service")


def change_lines(changes: Iterable[ObjectChange]) -> list[str]:
    """Returns a line such as ``Creating service web`` for each object that a deploy or removal changes."""
    lines = []
    for change in sorted(changes, key=_order):
        if change.kind == ObjectKind.OBJECT_KIND_STACK and change.fields:
            lines += [f"Updating variable {field.path.removeprefix('variables.')}" for field in change.fields]
        elif change.change in _VERBS:
            verb = "Reusing" if _is_reused(change) else _VERBS[change.change]
            notes = _in_parentheses(_effect(change), change.remark)
            lines.append(f"{verb} {enum_word(ObjectKind, change.kind)} {change.name}{notes}")
        elif change.remark:
            lines.append(f"Keeping {enum_word(ObjectKind, change.kind)} {change.name} ({change.remark})")
    return lines


def compose_difference_lines(changes: Iterable[ObjectChange]) -> list[str]:
    """Lists the ways in which the services of these changes behave differently than under Docker Compose."""
    services: dict[str, list[str]] = {}
    for change in changes:
        for text in change.compose_differences:
            services.setdefault(text, []).append(change.name)
    lines = [f"  {', '.join(names)}: {text}" for text, names in services.items()]
    return ["Differences from Docker Compose:", *lines] if lines else []


def _effect(change: ObjectChange) -> str:
    if any(field.path == "update" for field in change.fields):
        return "resuming its paused update"
    if change.change != CHANGE_KIND_REPLACE:
        return ""
    return "replacing its tasks" if change.kind == ObjectKind.OBJECT_KIND_SERVICE else "new content"


def _in_parentheses(*notes: str) -> str:
    return f" ({'; '.join(filter(None, notes))})" if any(notes) else ""


def _is_reused(change: ObjectChange) -> bool:
    """Returns whether a change only means that the stack adopts an existing volume without modifying it."""
    return change.kind == ObjectKind.OBJECT_KIND_VOLUME and change.change == CHANGE_KIND_UPDATE and not change.fields


def grant_lines(grants: Iterable[Grant]) -> list[str]:
    """Formats the privileges that a stack's services are granted, as one line per service."""
    by_service: dict[str, list[str]] = {}
    for grant in grants:
        warning = " (root on the node)" if grant.is_root_equivalent else ""
        by_service.setdefault(grant.service, []).append(grant.privilege + warning)
    return [f"  {service}: {', '.join(privileges)}" for service, privileges in sorted(by_service.items())]


def _order(change: ObjectChange) -> tuple[int, str]:
    kind = enum_word(ObjectKind, change.kind)
    return _ORDER.index(kind) if kind in _ORDER else len(_ORDER), change.name


def format_changes(changes: Iterable[ObjectChange]) -> list[str]:
    """Formats a stack's changes as a diff: a line per object, followed by a line per changed setting."""
    lines = []
    for change in changes:
        if change.change == CHANGE_KIND_NONE and not change.remark:
            continue
        mark, word = _MARKS.get(change.change, ("?", "change"))
        kind = enum_word(ObjectKind, change.kind)
        if _is_reused(change):
            word = "reuse"
        elif change.change == CHANGE_KIND_REPLACE and change.kind != ObjectKind.OBJECT_KIND_SERVICE:
            word = "new content"
        lines.append(f"{mark} {kind} {change.name}: {word}{_in_parentheses(change.remark)}")
        for field in change.fields:
            suffix = "  (restarts tasks)" if field.restarts_tasks else ""
            lines.append(f"    {field.path}: {field.old_value or '(none)'} -> {field.new_value or '(none)'}{suffix}")
    return lines


def format_plan(name: str, response: PlanStackResponse, *, with_compose_differences: bool = True) -> list[str]:
    """Returns the lines that ``orch plan`` prints: the changes, the placement of tasks, and the privileges."""
    # A service that only its build might change gets just the "?" line below, so its remark goes on that line.
    remarks = {change.name: change.remark for change in response.changes if _is_only_built(change, response)}
    lines = format_changes(change for change in response.changes if not _is_only_built(change, response))
    for service in response.built_services:
        remark = _in_parentheses(remarks.get(service, ""))
        lines.append(f"? service {service}: restarts if its build produces a new image{remark}")
    if response.built_services:
        lines.append("  A plan does not build, so it counts these as changes; --no-build leaves them out")
    lines = lines or [f"Nothing would change in stack {name}"]
    for placement in response.placements:
        lines.append(f"  {placement.service_name}: {_summary(placement)}")
        if placement.stops_at_canary:
            lines.append(f"    the update stops at its canary; {next_steps(placement.service_name)}")
        if placement.stop_first_reason:
            lines.append(f"    no room for start-first, so old tasks stop first: {placement.stop_first_reason}")
    if with_compose_differences:
        lines += compose_difference_lines(response.changes)
    for title, is_new in (("Would grant:", True), ("Already granted:", False)):
        if listed := grant_lines(grant for grant in response.grants if grant.is_new == is_new):
            lines += [title, *listed]
    if any(grant.needs_confirmation for grant in response.grants):
        lines.append("The deploy asks before it grants root on a node, unless you add --grant")
    return lines


def _is_only_built(change: ObjectChange, response: PlanStackResponse) -> bool:
    is_kept_service = change.kind == ObjectKind.OBJECT_KIND_SERVICE and change.change == CHANGE_KIND_NONE
    return is_kept_service and change.name in response.built_services


def _summary(placement: PlacementPlan) -> str:
    parts = []
    if placement.stopped:
        parts.append(f"{counted(placement.stopped, 'task')} to stop")
    if placement.replaced:
        parts.append(f"{counted(placement.replaced, 'task')} to replace")
    if placement.placed:
        where = ", ".join(f"{node} {count}" for node, count in sorted(placement.by_node.items()))
        parts.append(f"{placement.placed} placed ({where})" if where else f"{placement.placed} placed")
    if placement.unplaced:
        parts.append(f"{placement.unplaced} cannot be placed: {placement.explanation}")
    elif placement.explanation:
        parts.append(placement.explanation)
    return ", ".join(parts)
