"""Parses the hosts, paths and ports of routes as users write them in stack files, flags and labels."""

import re
import unicodedata
from collections.abc import Iterable

from orch_model.ingress.syntax import is_valid_host, is_valid_path
from orch_proto.types_pb2 import PORT_PROTOCOL_TCP, PortConfig


def parse_address(text: str) -> tuple[str, str]:
    """Returns the host and path of ``shop.example.com/api`` in normal form. It may be written as a URL.

    Raises:
        ValueError: the host or the path is not valid.
    """
    name, _, path = re.sub(r"(?i)^https?://", "", text.strip()).partition("/")
    if match := re.fullmatch(r"[^:]+:(\d+)", name):
        raise ValueError(f"routes are served on ports 80 and 443; set the route's port to {match[1]} for the tasks")
    labels = unicodedata.normalize("NFKC", name).lower().removesuffix(".").split(".")
    # Python's idna codec is not used, because it follows IDNA 2003, which turns some names into others, such as ß into
    # ss.
    host = ".".join(label if label.isascii() else f"xn--{label.encode('punycode').decode()}" for label in labels)
    if not is_valid_host(host):
        raise ValueError("a host is a DNS name such as shop.example.com, of letters, digits, hyphens and dots")
    return host, parse_path(path)


def parse_host(text: str) -> str:
    """Parses a route's host name, which may be written as a URL, and returns it normalised.

    Raises:
        ValueError: the host is not valid, or is followed by a path.
    """
    host, path = parse_address(text)
    if path:
        raise ValueError("expected a host without a path")
    return host


def parse_path(text: str) -> str:
    """Normalises a route's path to a form such as ``/api/v1``, without a trailing slash. The root becomes "".

    Raises:
        ValueError: the path is not valid.
    """
    path = f"/{text.strip().strip('/')}".rstrip("/")
    if not is_valid_path(path):
        raise ValueError("a path such as /api has letters, digits and -._~ between slashes, and covers all below it")
    return path


def tcp_targets(ports: Iterable[PortConfig]) -> set[int]:
    """Returns the container ports (target ports) of the published TCP ports."""
    return {port.target_port for port in ports if port.protocol in (0, PORT_PROTOCOL_TCP)}


def tcp_ports(exposed: Iterable[str]) -> set[int]:
    """Returns the TCP ports in entries of ``expose`` or ``EXPOSE``, such as ``80/tcp``.

    A range such as ``8000-8010`` contributes only its first and last port.
    """
    found: set[int] = set()
    for entry in exposed:
        if match := re.fullmatch(r"(?i)([0-9]{1,5})(?:-([0-9]{1,5}))?(?:/tcp)?", entry.strip()):
            found.update(port for port in (int(match[1]), int(match[2] or match[1])) if 0 < port < 2**16)
    return found
