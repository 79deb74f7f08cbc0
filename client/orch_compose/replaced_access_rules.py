"""Warns where a later file or an extending service replaces protected routes with open ones, without ``!override``."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from orch_compose.merge import merge_files
from orch_compose.syntax.nodes import MapNode, Mark, Node, ScalarNode
from orch_compose.syntax.report import Report
from orch_compose.syntax.view import MappingView
from orch_model.ingress.one_line import parse_routes
from orch_model.ingress.options import ROUTE_OPTIONS
from orch_model.x_orch_settings import SETTINGS

_LABEL: Final = SETTINGS["routes"].label


def merge_with_warnings(roots: list[MapNode], report: Report) -> MapNode:
    """Like `merge_files`, with a warning for each service that loses its access rules."""
    merged = merge_files(roots[:1])
    for root in roots[1:]:
        before = MappingView(merged, "", report).view("services")
        merged = merge_files([merged, root])
        after = MappingView(merged, "", report).view("services")
        for name, service in MappingView(root, "", report).named("services"):
            warn_of_replaced_access_rules(service, before.get(name), after.get(name))
    return merged


def warn_of_replaced_access_rules(service: MappingView, before: Node | None, after: Node | None) -> None:
    """Checks one definition of a service, given what it was merged into and the result."""
    earlier = next(filter(None, _access_rule_marks(before)), None)
    remaining = _access_rule_marks(after) if earlier else []
    if not remaining or any(remaining):
        return
    what, why = "these routes have no access rules", f"they replace a protected one at {earlier}"
    settings, deploy = service.view("x-orch"), service.view("deploy")
    if routes := settings.get("routes"):
        if not routes.tag:
            settings.warn(
                "routes", what, why, "repeat the access rules here, or write `routes: !override` to leave them open"
            )
    elif (label := deploy.pair("labels", _LABEL)) and not label.tag:
        advice = "repeat the access rules here, or write `!override` before this value to leave them open"
        service.report.warn(label.mark, deploy.where("labels"), what, why, advice)


def _access_rule_marks(node: Node | None) -> list[Mark | None]:
    """Returns for each route of a service where its access rules are, if it has any."""
    service = MappingView(node, "", Report())  # mistakes are reported when the service is read
    settings = service.view("x-orch")
    if settings.has("routes"):
        return [route.mark if _has_access_rules(route) else None for route, _ in settings.items("routes")]
    label = service.view("deploy").pair("labels", _LABEL)
    if isinstance(label, ScalarNode):
        with suppress(ValueError):
            routes = parse_routes(label.text.removeprefix(f"{_LABEL}="))
            return [label.mark if route.HasField("access_rules") else None for route in routes]
    return []


def _has_access_rules(route: Node) -> bool:
    keys = route.entries if isinstance(route, MapNode) else {}
    return any(option.closes_host and name in keys for name, option in ROUTE_OPTIONS.items())
