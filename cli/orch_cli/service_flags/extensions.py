"""The service flags that Docker lacks: those for routes, other ``x-orch`` settings and GPUs.

They change the spec directly, instead of its form in Docker's format.
"""

import re
from collections.abc import Iterator, Mapping
from typing import Any, Final

from orch_cli.errors import EXIT_UNKNOWN_FLAG, UsageError
from orch_cli.service_flags.table import HEALTH_SECTION, NETWORK_SECTION, RESOURCES_SECTION, FlagType, ServiceFlag
from orch_cli.service_flags.values import gpus
from orch_model.devices import is_gpu
from orch_model.ingress.one_line import parse_routes
from orch_model.ingress.options import ROUTE_OPTIONS
from orch_model.ingress.syntax import route_name
from orch_model.x_orch_settings import SETTINGS, Setting
from orch_model.x_orch_syntax import Syntax
from orch_proto.specs_pb2 import ContainerSpec, ServiceSpec
from orch_proto.types_pb2 import Route

_SETTINGS_SECTION: Final = "settings of x-orch (an empty value removes one)"
_ROUTES: Final = FlagType(SETTINGS["routes"].syntax.metavar, collection=list, removal_metavar="HOST[/PATH]")
#: Matches a route in which a password may stand in place of the name of a secret. Errors must not repeat such a route.
_PASSWORD: Final = re.compile(r"(basic_auth|passwords)\b.*:")
_ROUTE_KEYS: Final = ", ".join(f"{name}={option.syntax.metavar}" for name, option in ROUTE_OPTIONS.items())


def _flag_of(setting: Setting) -> ServiceFlag:
    text = setting.help.replace("`", "").replace("%", "%%")  # argparse treats the help as a format string.
    return ServiceFlag(
        " ".join(setting.flags), setting.name, FlagType(setting.syntax.metavar), text, section=_SETTINGS_SECTION
    )


#: The flags that Docker lacks. The `path` of each flag is its key in a stack file, without ``x-orch``.
EXTENSION_FLAGS: Final = (
    ServiceFlag(
        "--route",
        "routes",
        _ROUTES,
        f"an HTTPS route to the service; its keys are {_ROUTE_KEYS}; repeat allow_ips or public_paths for a list",
        section=NETWORK_SECTION,
    ),
    *(_flag_of(setting) for setting in SETTINGS.values() if isinstance(setting.syntax, Syntax)),
    ServiceFlag(
        "--health-http",
        "healthcheck",
        FlagType("[PORT]/PATH", "http={}".format),
        "check health with an HTTP request, or off",
        section=HEALTH_SECTION,
    ),
    ServiceFlag(
        "--health-tcp",
        "healthcheck",
        FlagType("PORT", "tcp={}".format),
        "check health with a TCP connection, or off",
        section=HEALTH_SECTION,
    ),
    ServiceFlag(
        "--gpus", "gpus", FlagType("all|COUNT|device=ID"), "GPUs for each task (0: none)", section=RESOURCES_SECTION
    ),
)


def apply_extension_flag(spec: ServiceSpec, flag: ServiceFlag, given: Mapping[str, Any]) -> Iterator[str]:
    """Applies one of orch's own service flags (`EXTENSION_FLAGS`) to the spec, and yields warnings."""
    if flag.path in SETTINGS:
        yield from remove_label(spec, SETTINGS[flag.path], flag.names)
    texts = given[flag.names] if flag.type.collection else [given[flag.names]]
    for text in texts:
        try:
            if flag.type.collection:
                yield from _edit_routes(spec, text, is_removal=flag.names.endswith("-rm"))
            elif flag.path == "gpus":
                _set_gpus(spec.task.container, text)
            else:
                SETTINGS[flag.path].set_from_text(spec, flag.type.parse(text))
        except ValueError as error:
            advice = f"use {flag.names} {flag.type.metavar}"
            shown = "" if _PASSWORD.search(text) else f" {text!r}"
            raise UsageError(f"invalid {flag.names}{shown}", str(error), advice, status=EXIT_UNKNOWN_FLAG) from error


def remove_label(spec: ServiceSpec, setting: Setting, flag_name: str) -> Iterator[str]:
    """Removes the service label that expresses a setting, if there is one, and yields a warning about it.

    This is needed when a flag changes that setting, because the label would then be out of date.
    """
    if setting.label in spec.annotations.labels:
        del spec.annotations.labels[setting.label]
        yield f"{flag_name} replaces the label {setting.label}, which has been removed"


def _set_gpus(container: ContainerSpec, text: str) -> None:
    """Replaces a container's GPU requests with the value of ``--gpus``, and keeps its other device requests."""
    requests = [*gpus(text), *(each for each in container.device_requests if not is_gpu(each.kind))]
    container.ClearField("device_requests")
    container.device_requests.extend(requests)


def _edit_routes(spec: ServiceSpec, text: str, *, is_removal: bool) -> Iterator[str]:
    """Applies the value of ``--route``, ``--route-add`` or ``--route-rm`` to a spec, and yields warnings.

    An added route replaces the route with the same host and path. Removing a bare host that has no route of its own
    removes the routes of all its paths.
    """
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
            yield from _check_replacement(routes[found[0]], route)
            routes[found[0]].CopyFrom(route)
        else:
            routes.append(route)


def _check_replacement(old: Route, new: Route) -> Iterator[str]:
    """Yields a warning if replacing the route `old` with `new` drops some of its options.

    Raises:
        ValueError: a dropped option is an access rule, so the replacement would open the host to more clients.
    """
    lost = [row for row in ROUTE_OPTIONS.values() if row.texts(old) and not row.texts(new)]
    words = ",".join(word for row in lost for word in row.words(old))
    if closing := " and ".join(row.name for row in lost if row.closes_host):
        advice = f"add {words} to keep its access rules, or --route-rm {new.host} to replace it"
        raise ValueError(f"{new.host} would lose {closing}: {advice}")
    if lost:
        yield f"--route-add replaces all of {route_name(new)}, which had {words}: repeat what it still needs"
