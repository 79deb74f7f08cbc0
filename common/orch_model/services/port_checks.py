"""Parses and validates HTTP and TCP health checks, which the node performs itself instead of running a command."""

import re
from collections.abc import Collection
from typing import Final

from orch_proto.specs_pb2 import ContainerSpec
from orch_proto.types_pb2 import HealthConfig, HttpCheck

#: The syntax of a path: printable ASCII without spaces, so that it cannot end the request line. "#" is excluded,
#: because a fragment is never sent.
_PATH: Final = re.compile(r'/[!"$-~]*')
_PATH_RULE: Final = "a path starts with / and has only printable ASCII: write a space as %20, and # as %23"


def has_port_check(health: HealthConfig) -> bool:
    """Returns whether a health check is an HTTP or TCP check, rather than a command or none."""
    return health.HasField("http") or bool(health.tcp_port)


def parse_port(text: str) -> int:
    """Parses a TCP port number. Raises ValueError unless the text is a number from 1 to 65535."""
    if not re.fullmatch(r"[0-9]{1,5}", text) or not 0 < int(text) < 2**16:
        raise ValueError("a port is a number from 1 to 65535")
    return int(text)


def parse_http_check(text: str) -> HttpCheck:
    """Parses the target of an HTTP health check: ``8080/healthz``, ``/healthz``, ``8080`` or a localhost URL.

    The port is 0 if the text has neither a port nor a host.

    Raises:
        ValueError: the text is not valid.
    """
    match = re.fullmatch(r"(?s)((?:http://)?(?:localhost|127\.0\.0\.1))?:?([0-9]*)(/.*)?", text)
    if match is None:
        raise ValueError("a check reaches only its own task, over plain HTTP: write PORT/PATH, such as 8080/healthz")
    host, port, path = match.groups()
    path = path or "/"
    if not _PATH.fullmatch(path):
        raise ValueError(_PATH_RULE)
    default_port = 80 if host else 0  # a URL without a port means port 80
    return HttpCheck(port=parse_port(port) if port else default_port, path=path)


def set_port_check(health: HealthConfig, text: str) -> None:
    """Sets an HTTP or TCP health check in place, from text such as ``http=8080/healthz`` or ``tcp=5432``.

    The new check replaces any existing check, unless health checks are disabled. An empty text removes an HTTP or TCP
    check, and so does the value ``off`` for its kind.

    Raises:
        ValueError: the text is not valid.
    """
    kind, _, value = text.partition("=")
    if text and (kind not in ("http", "tcp") or not value):
        raise ValueError("expected http=PORT/PATH or tcp=PORT")
    if value in ("", "off"):
        if kind != "tcp":
            health.ClearField("http")
        if kind != "http":
            health.ClearField("tcp_port")
        return
    check = HealthConfig(http=parse_http_check(value)) if kind == "http" else HealthConfig(tcp_port=parse_port(value))
    if health.test != ["NONE"]:
        for field in ("test", "http", "tcp_port"):
            health.ClearField(field)
        health.MergeFrom(check)


def unknown_check_port(check: HttpCheck, candidates: Collection[int]) -> str:
    """Returns the error message for an HTTP health check whose port cannot be inferred from its service.

    `candidates` are the service's ports, of which there are none or several.
    """
    found = f"has {len(candidates)} ports" if candidates else "and its image declare none"
    example = f"{min(candidates, default='PORT')}{check.path}"
    return f"the HTTP health check needs a port, because the service {found}: write {example}"


def port_check_problem(container: ContainerSpec) -> str:
    """Returns what is wrong with a container's HTTP or TCP check and what to do about it, or an empty string."""
    health = container.healthcheck
    if bool(health.test) + health.HasField("http") + bool(health.tcp_port) > 1:
        return "a task has one health check: keep only one of test, http and tcp"
    if health.HasField("http") and not _PATH.fullmatch(health.http.path):
        return f"the path of the HTTP health check is not valid: {_PATH_RULE}"
    if has_port_check(health) and container.namespaces.network == "host":
        return "with network_mode host, an HTTP or TCP check could reach any process on the node: use healthcheck.test"
    return ""
