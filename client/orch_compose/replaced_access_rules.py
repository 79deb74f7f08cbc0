"""Warns when merging stack files silently removes the access rules from a service's routes.

The routes in a later file or an extending service replace the earlier routes entirely, which could make a protected
host public by accident. Tagging the new routes with ``!override`` suppresses the warning.
"""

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
    """Merges parsed stack files with `merge_files`, and warns about each service that loses its access rules."""
    merged = merge_files(roots[:1])
    for root in roots[1:]:
        before = MappingView(merged, "", report).view("services")
        merged = merge_files([merged, root])
        after = MappingView(merged, "", report).view("services")
        for name, service in MappingView(root, "", report).named("services"):
            warn_of_replaced_access_rules(service, before.get(name), after.get(name))
    return merged


def warn_of_replaced_access_rules(service: MappingView, before: Node | None, after: Node | None) -> None:
    """Warns if a merge has replaced a service's protected routes with routes that all lack access rules.

    There is no warning if the new routes are tagged ``!override``.

    Args:
        service: The overriding definition of the service, where the warning is reported.
        before: The definition that `service` was merged over, if there was one.
        after: The result of the merge.
    """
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
    """Returns one item per route of a service definition: the route's location if it has access rules, or else None."""
    service = MappingView(node, "", Report())  # Errors are discarded here, and reported when the service is parsed.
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
