"""Describes the routes of services that a command has changed: their URLs, and what is wrong with them."""

from collections.abc import Iterator

import orch
from orch_cli.errors import EXIT_ERROR, EXIT_OK, EXIT_TIMEOUT, format_error, note, warn
from orch_cli.output.listing import table_lines
from orch_model.request_limits.kinds import as_duration
from orch_model.services.canary import promotion_refusal
from orch_model.services.modes import routes_to_tasks
from orch_model.services.releases import compared_revisions
from orch_proto import defaults
from orch_proto.control_pb2 import Traffic
from orch_proto.defaults import HTTP_PORT, HTTPS_PORT
from orch_proto.objects_pb2 import CERTIFICATE_SOURCE_LOCAL, Service


def url_lines(report: orch.RouteReport, stack: str, *, is_playground: bool, is_forwarded: bool) -> Iterator[str]:
    """Yields a line with the URL of each working route, to be printed after a deploy.

    If a plain ``curl`` would fail, because of the local CA or missing DNS, it also yields a command that works.

    Args:
        report: the result of waiting for the routes.
        stack: the prefix to omit from the names of services.
        is_playground: whether the cluster is a playground, to which no DNS name points.
        is_forwarded: whether this machine's loopback address leads to that playground.
    """
    if report.waits_for or not report.nodes:
        return
    routes = [each for each in report.routes if each.has_certificate]
    for each in routes:
        name = each.service.spec.annotations.name.removeprefix(f"{stack}_")
        yield f"{name}: {each.url}" + (f" redirects to {each.route.redirect}" if each.route.redirect else "")
    local = [each for each in routes if each.certificate.source == CERTIFICATE_SOURCE_LOCAL]
    examples = routes if is_playground and not local else local
    if not examples:
        return
    example = min(examples, key=lambda each: bool(each.route.redirect))  # prefer one that does not redirect
    host = example.route.host.replace("*", "www")
    options = "--cacert root.crt " if local else ""
    if is_playground and not is_forwarded:
        yield f"This machine's ports {HTTP_PORT} and {HTTPS_PORT} are not available, so use a node's address."
    name_leads_there = is_forwarded and host.rpartition(".")[2] == "localhost"
    if is_playground and not name_leads_there:
        options += f"--resolve {host}:{HTTPS_PORT}:{report.nodes[0].status.address} "
    start = "To trust the local CA: orch route ca > root.crt &&" if local else "To try it:"
    yield f"{start} curl {options}https://{host}{example.route.path}"


def explain_routes(report: orch.RouteReport) -> int:
    """Prints the problems that were found while waiting for routes, and returns the exit status.

    The status is `EXIT_ERROR` for a problem that is more than a warning, or else `EXIT_TIMEOUT` if the wait timed out.
    """
    status = EXIT_OK
    for each in report.problems:
        if each.caused_by:
            continue
        if each.severity is orch.Severity.WARNING:
            warn(f"{each.name} {each.summary}: {each.cause}")
        else:
            note(format_error(f"{each.name} {each.summary}", each.cause, each.advice))
            status = EXIT_ERROR
    if report.waits_for:
        note(format_error("the routes are not ready", f"the time ran out while waiting for {report.waits_for}"))
        status = status or EXIT_TIMEOUT
    if status:
        note("The services are running. `orch route ls` shows the state of their routes.")
    return status


async def canary_table(cluster: orch.Client, service: Service) -> list[str]:
    """Returns the lines of a table that compares the requests and errors of a canary and the stable revision.

    A last line says when the canary is promoted automatically, if it will be. A service without routes has no request
    statistics, and gets only that line.
    """
    if not service.spec.endpoint.routes:
        return _promotion_lines(service, 0)
    routes = await cluster.routes.traffic(service.id)
    rows = []
    for name, revision in zip(("canary", "stable"), compared_revisions(service), strict=True):
        counts = [route.revisions[revision] for route in routes if revision in route.revisions]
        requests = sum(each.requests for each in counts)
        errors = sum(each.errors for each in counts)
        rate = sum(each.requests_per_second for each in counts)
        rows.append([name, str(requests), f"{rate:.1f}", f"{errors} ({errors / max(1, requests):.1%})"])
    good = sum(route.revisions.get(service.spec_version, Traffic()).good for route in routes)
    return [*table_lines(["REVISION", "REQUESTS", "PER SECOND", "ERRORS"], rows), *_promotion_lines(service, good)]


def _promotion_lines(service: Service, good_answers: int) -> list[str]:
    after_ms = service.spec.canary.promote_after_ms
    if not after_ms or promotion_refusal(service):
        return []
    line = f"It is promoted once it has run for {as_duration(after_ms)}"
    if routes_to_tasks(service.spec):
        line += f" and has given {defaults.PROMOTION_REQUESTS} good answers ({good_answers} so far)"
        line += f", with at most {defaults.ANALYSIS_MARGIN_PERCENT}% errors"
    return [f"{line}."]
