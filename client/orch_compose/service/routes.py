"""Parses ``x-orch.routes``, the host names and paths whose HTTPS requests go to a service."""

from collections.abc import Sequence

from orch_compose.project import KEPT_DATA, Project
from orch_compose.syntax.nodes import MapNode
from orch_compose.syntax.view import MappingView
from orch_model.ingress.options import ROUTE_OPTIONS, SECRET, PairsOf
from orch_model.ingress.parsing import parse_address, tcp_ports, tcp_targets
from orch_model.ingress.passwords import parse_passwords
from orch_model.ingress.rules import BadEntry, bad_entries, invalid_route_reason, unknown_port
from orch_model.ingress.syntax import route_name
from orch_model.request_limits.check import violations
from orch_model.x_orch_settings import SETTINGS
from orch_proto.types_pb2 import PortConfig, Route
from orch_support.text import did_you_mean


def read_routes(service: MappingView, ports: Sequence[PortConfig], project: Project) -> list[Route]:
    """Parses a service's ``x-orch.routes``, and reports invalid or duplicate routes.

    A route without a port gets the only TCP port in ``expose``, or else in `ports`. If the file declares no port at
    all, the port stays 0 and the managers take it from the image.
    """
    exposed = tcp_ports(service.strings("expose"))
    declared = exposed or tcp_targets(ports)
    routes = []
    for node, path in service.view("x-orch").items("routes"):
        view = MappingView(
            node if isinstance(node, MapNode) else MapNode({"host": node}, node.mark), path, project.report
        )
        if (route := _read_route(view, project)) is None:
            continue
        name = route_name(route)
        project.route_marks[name] = node.mark
        needs_port = not route.port and not route.redirect
        if problem := invalid_route_reason(route):
            view.error("", problem)
        elif project.routes.setdefault(name, path) != path:
            view.error(
                "", f"{name} is routed twice", f"{project.routes[name]} also has it", "remove one, or give one a path"
            )
        elif needs_port and len(declared) > 1:
            view.error("", unknown_port(route, declared, "`expose`" if exposed else "`ports`"))
        elif needs_port:
            route.port = min(declared, default=0)
        routes.append(route)
    return routes


def _read_route(view: MappingView, project: Project) -> Route | None:
    errors = len(view.report.problems)
    route = Route()
    if not view.has("host"):
        view.error("host", "the host is missing", "", "write a name such as shop.example.com")
    route.host, route.path = view.parsed("host", parse_address) or ("", "")
    if route.path and view.has("path"):
        view.error("path", "the path is given twice", "host also has one", "remove one")
    for name, option in ROUTE_OPTIONS.items():
        if option.closes_host and _is_empty(view, name):
            view.error(name, "the value is empty", "", f"give it a value, or remove {name} to open the host")
        elif option.syntax is SECRET:
            option.store(route, _secret_name(view, name, project))
        else:
            option.store(route, option.syntax.read(view, name))
    if route.access_rules.basic_auth:
        _check_passwords(view, project)
    # After an error, the route's lists may lack items, so their indexes would not match the file.
    if len(view.report.problems) == errors:
        _check_limits(view, route)
    if len(view.report.problems) == errors:
        for bad in bad_entries(route):
            _report_entry(view, route, bad)
    return route if len(view.report.problems) == errors else None


def _report_entry(view: MappingView, route: Route, bad: BadEntry) -> None:
    """Reports a refused entry of a route's ``redirects``, ``headers`` or ``rate_limit`` at that entry's own line."""
    syntax = ROUTE_OPTIONS[bad.option].syntax
    if isinstance(syntax, PairsOf):
        written = {syntax.parse_pair(name, value)[0]: name for name, value in view.label_pairs(bad.option).items()}
        view.view(bad.option).error(written[bad.entry], "the entry is not valid", bad.problem)
    else:
        node, path = dict(zip(route.rate_limit, view.items(bad.option), strict=True))[bad.entry]
        view.report.error(node.mark, path, f"{bad.entry!r} is not valid", bad.problem, value=node)


def _check_limits(view: MappingView, route: Route) -> None:
    for violation in violations(route):
        key, _, index = violation.key.removesuffix("]").partition("[")
        if index:
            node, path = list(view.items(key))[int(index)]
            view.report.error(node.mark, path, f"it {violation.reason}", value=node)
        elif view.has(key):
            view.error(key, f"it {violation.reason}")
        else:
            view.error("host", f"its {key} {violation.reason}")


def _is_empty(view: MappingView, key: str) -> bool:
    """Returns whether `key` is present but has no value: null, an empty list, or "" as left by an unset variable."""
    return key in view.node.entries and not (view.has(key) and list(view.items(key)))


def _secret_name(view: MappingView, option: str, project: Project) -> str | None:
    key = view.text(option)
    if key in project.secrets:
        return project.secrets[key].name
    # The value looks like a password or a path, so the message does not repeat it.
    if key is not None and (":" in key or "/" in key):
        hint = f"write `{option}: NAME`, and `NAME: {{file: PATH}}` in the top-level `secrets:`"
        view.error(option, f"expected the name of {ROUTE_OPTIONS[option].help}", "", hint)
    elif key is not None:
        hint = did_you_mean(key, project.secrets) or f"add {ROUTE_OPTIONS[option].help}"
        view.error(option, f"{key!r} is not defined", "it is not in the top-level `secrets:`", hint)
    return None


def _check_passwords(view: MappingView, project: Project) -> None:
    """Reports an error if the secret that a route's ``basic_auth`` names is not a valid password file.

    A secret whose content the client does not have, such as an external one, is skipped. The managers check those.
    """
    key = view.text("basic_auth") or ""
    data = project.secret_data.get(key, KEPT_DATA)
    if data == KEPT_DATA:
        return
    try:
        parse_passwords(data)
    except ValueError as error:
        view.error("basic_auth", f"the secret {key} is not valid", str(error))


def complete_label_routes(service: MappingView, routes: Sequence[Route], project: Project) -> None:
    """Validates routes that a service defines with a label instead of ``x-orch.routes``, and fills in missing ports.

    If ``expose`` lists exactly one TCP port, routes without a port get that port. The client must do this because
    ``expose`` is not sent to the managers.
    """
    label = service.view("deploy").pair("labels", SETTINGS["routes"].label)
    if label is None or service.view("x-orch").has("routes"):
        return
    for route in routes:
        project.route_marks[route_name(route)] = label.mark
    for problem in filter(None, map(invalid_route_reason, routes)):
        service.view("deploy").pair_error("labels", SETTINGS["routes"].label, problem)
    exposed = tcp_ports(service.strings("expose"))
    if len(exposed) != 1:
        return
    for route in routes:
        if not route.redirect and not route.port:
            route.port = min(exposed)
