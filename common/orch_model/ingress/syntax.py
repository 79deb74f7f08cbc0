"""The syntax of the hosts and paths of routes.

Managers and nodes both validate hosts and paths, because they end up in HAProxy's runtime commands, where a semicolon
or a newline would inject another command.
"""

import re
from typing import Final

from orch_proto.types_pb2 import Route

#: RFC 1123, section 2.1. The last label starts with a letter, which excludes IP addresses.
_HOST: Final = re.compile(r"(\*\.)?([a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?\.)*[a-z]([-a-z0-9]{0,61}[a-z0-9])?")
_HOST_LENGTH: Final = 253
#: The unreserved characters of RFC 3986, section 2.3. A segment is not made of dots alone.
_PATH: Final = re.compile(r"(/(?!\.+(/|$))[-._~A-Za-z0-9]+)*")
#: The top-level domains for which no public CA issues certificates (RFC 6761, and ICANN's name for private use).
LOCAL_DOMAINS: Final = ("localhost", "test", "internal")
#: Precedes a host in the name of its DNS challenge (RFC 8555, section 8.4).
CHALLENGE_PREFIX: Final = "_acme-challenge."


def is_valid_host(host: str) -> bool:
    """Returns whether text is a lower-case DNS name, which may start with ``*.``."""
    return len(host) <= _HOST_LENGTH and _HOST.fullmatch(host) is not None


def is_valid_path(path: str) -> bool:
    """Returns whether text is empty, or a path such as ``/api/v1``."""
    return _PATH.fullmatch(path) is not None


def is_below(path: str, parent: str) -> bool:
    """Returns whether a path is `parent` or below it, as ``/api/x`` is below ``/api``. All paths are below ""."""
    return f"{path}/".startswith(f"{parent}/")


def is_wildcard(host: str) -> bool:
    """Returns whether a host is a wildcard such as ``*.example.com``, which matches exactly one further label."""
    return host.startswith("*.")


def wildcard_of(host: str) -> str:
    """Returns the wildcard that matches a host: ``*.example.com`` for ``shop.example.com``."""
    return f"*.{host.partition('.')[2]}"


def serves(name: str, host: str) -> bool:
    """Returns whether `name`, from a route or a certificate, matches a host either exactly or as its wildcard."""
    return name in (host, wildcard_of(host))


def is_local_host(host: str) -> bool:
    """Returns whether a host is under .localhost, .test or .internal, where only the local CA can sign for it."""
    return host.rpartition(".")[2] in LOCAL_DOMAINS


def route_name(route: Route) -> str:
    """Returns a route as users write it, such as ``shop.example.com/api``."""
    return route.host + route.path
