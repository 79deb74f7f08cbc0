"""The flags that Docker's services have no fields for. They change the spec itself."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final

from orch_cli.errors import EXIT_UNKNOWN_FLAG, UsageError
from orch_cli.service_flags.table import FlagType, ServiceFlag
from orch_cli.service_flags.values import gpus
from orch_model.devices import is_gpu
from orch_model.ingress.one_line import SETTINGS, parse_routes, set_from_text, setting_label
from orch_model.ingress.syntax import route_name
from orch_proto.specs_pb2 import ContainerSpec, ServiceSpec

_ROUTES: Final = FlagType("HOST[/PATH][,port=PORT,...]", collection=list, removal_metavar="HOST[/PATH]")
#: The path of each is its key in a stack file, without ``x-orch``.
EXTENSION_FLAGS: Final = (
    ServiceFlag("--route", "routes", _ROUTES, "a host to serve over HTTPS"),
    ServiceFlag("--idle-after", "idle_after", FlagType("DURATION"), "scale to zero without requests (0: never)"),
    ServiceFlag(
        "--canary",
        "canary",
        FlagType("REPLICAS[,traffic=10%][,promote_after=10m]"),
        "stop updates after this many tasks (0: never)",
    ),
    ServiceFlag("--health-http", "healthcheck", FlagType("[PORT]/PATH", "http={}".format), "HTTP health check, or off"),
    ServiceFlag("--health-tcp", "healthcheck", FlagType("PORT", "tcp={}".format), "TCP health check, or off"),
    ServiceFlag("--autoscale", "autoscale", FlagType("min=1,max=5,cpu=70%"), "follow a cpu or requests target, or off"),
    ServiceFlag("--gpus", "gpus", FlagType("all|COUNT|device=ID"), "GPUs for each task (0: none)"),
)


def apply_extension_flag(spec: ServiceSpec, flag: ServiceFlag, given: Mapping[str, Any]) -> Iterator[str]:
    """Applies one of `EXTENSION_FLAGS`, and yields warnings."""
    if flag.path in SETTINGS and (label := setting_label(flag.path)) in spec.annotations.labels:
        del spec.annotations.labels[label]
        yield f"{flag.names} replaces the label {label}, which has been removed"
    for text in given[flag.names] if flag.type.collection else [given[flag.names]]:
        try:
            if flag.type.collection:
                yield from _edit_routes(spec, text, is_removal=flag.names.endswith("-rm"))
            elif flag.path == "gpus":
                _set_gpus(spec.task.container, text)
            else:
                set_from_text(spec, flag.path, flag.type.parse(text))
        except ValueError as error:
            advice = f"use {flag.names} {flag.type.metavar}"
            raise UsageError(f"invalid {flag.names} {text!r}", str(error), advice, status=EXIT_UNKNOWN_FLAG) from error


def _set_gpus(container: ContainerSpec, text: str) -> None:
    """Replaces the requests for GPUs, and keeps those for other devices."""
    requests = [*gpus(text), *(each for each in container.device_requests if not is_gpu(each.kind))]
    container.ClearField("device_requests")
    container.device_requests.extend(requests)


def _edit_routes(spec: ServiceSpec, text: str, *, is_removal: bool) -> Iterator[str]:
    """Adds, replaces or removes routes. To remove a host that has no route of its own is to remove all its paths."""
    routes = spec.endpoint.routes
    for route in parse_routes(text):
        found = [index for index, item in enumerate(routes) if route_name(item) == route_name(route)]
        if is_removal:
            found = found or [index for index, item in enumerate(routes) if item.host == route_name(route)]
            if not found:
                yield f"--route-rm {text} has no effect: the service has no such route"
            for index in reversed(found):
                del routes[index]
        elif found:
            routes[found[0]].CopyFrom(route)
        else:
            routes.append(route)
