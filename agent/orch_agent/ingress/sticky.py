"""Implements sticky sessions: a cookie keeps each client of a route on the same task. Performs no I/O.

The cookie's name is a hash of the service's ID, and its value is a hash of the task's ID. So all nodes agree without
sharing state, the routes of a service share a cookie, and two services on one host do not. The value is only used as a
key in a map, so a client can choose only among the tasks that serve the route.
"""

import hashlib
import re
from collections.abc import Iterable
from typing import Final

from orch_agent.ingress.desired import ServerKey
from orch_agent.ingress.maps import STICKY_MAP

_IS_STICKY: Final = "{ var(txn.sticky) -m found }"
#: The cookie's attributes. With SameSite=Lax, a POST from another site, as at the end of a login, would move the client
#: to another task.
_ATTRIBUTES: Final = "Path=/; Secure; HttpOnly; SameSite=None"

ON_REQUEST: Final = f"http-request set-var(txn.sticky) be_name,map({STICKY_MAP})"
#: A converter that extracts the sticky cookie's value, by turning ``COOKIES;NAME@BACKEND`` into ``VALUE@BACKEND``.
#: HAProxy's own cookie parser cannot take a cookie's name from a variable, and misses the cookies after an unclosed
#: quote. The lookahead for the name keeps the match linear in time.
_FIND_VALUE: Final = r"regsub('^(?=.*;([^@]+)(@.*))(?:.*?[; ])??\\1=([0-9a-f]+).*','\\3\\2')"
#: The rule that sends a request to the server that its cookie selects. The condition tries each Cookie header, and
#: stops at the first that yields a server's name, which it recognises by the dots.
USE_SERVER: Final = (
    f"use-server %[var(txn.wanted)] if {_IS_STICKY} "
    f'{{ "req.fhdr(cookie),concat(;,txn.sticky),{_FIND_VALUE},map({STICKY_MAP},none),set-var(txn.wanted)" -m sub . }}'
)
#: The rules that set the cookie if the client does not have the right one. They mark the response as private, because a
#: shared cache that stored the cookie would send all its clients to one task.
ON_RESPONSE: Final = (
    f'http-response add-header Set-Cookie "%[var(txn.cookie)]; {_ATTRIBUTES}" if {_IS_STICKY} '
    "!{ srv_name,strcmp(txn.wanted) eq 0 } "
    f"{{ srv_name,concat(/,txn.sticky),map({STICKY_MAP}),set-var(txn.cookie) -m found }}\n"
    "  http-response add-header Cache-Control private if { var(txn.cookie) -m found }"
)


def entries(backend: str, servers: Iterable[ServerKey]) -> dict[str, str]:
    """Returns a backend's entries in the map of sticky cookies, given the servers that accept new requests."""
    found = {}
    for server in servers:
        name, value = f"__Host-orch-{_digest(server.service_id)}", _digest(server.task_id)
        found[f"{value}@{backend}"] = server.name
        found[f"{server.name}/{name}@{backend}"] = f"{name}={value}"
        found[backend] = f"{name}@{backend}"
    return found


def keys_by_backend(keys: Iterable[str]) -> dict[str, set[str]]:
    """Groups the keys in the map of sticky cookies by the name of the backend that they belong to."""
    grouped: dict[str, set[str]] = {}
    for key in keys:
        grouped.setdefault(re.split(r"[@/]", key)[-1], set()).add(key)
    return grouped


def _digest(object_id: str) -> str:
    """Returns the short hash of a service or task ID that serves as the sticky cookie's name or value.

    The ID is hashed with a prefix, or else a task's cookie would begin with the task's default host name.
    """
    return hashlib.sha256(f"sticky {object_id}".encode()).hexdigest()[:16]
