"""Keeps each client of a sticky route with one task. Performs no I/O.

The cookie's name is a digest of the service's ID, and its value a digest of the task's. So all nodes agree without
sharing anything, the routes of a service share a cookie, and two services on one host do not. A value is only ever
looked up, so a client can choose among the tasks that take the route's requests, and nothing else.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable
from typing import Final

from orch_agent.ingress.desired import ServerKey
from orch_agent.ingress.maps import STICKY_MAP

_IS_STICKY: Final = "{ var(txn.sticky) -m found }"
#: With SameSite=Lax, a POST from another site, as at the end of a login, would move the client to another task.
_ATTRIBUTES: Final = "Path=/; Secure; HttpOnly; SameSite=None"

ON_REQUEST: Final = f"http-request set-var(txn.sticky) be_name,map({STICKY_MAP})"
#: HAProxy cannot take a cookie's name from a variable, and its parser misses the cookies after an open quote.
#: So this turns ``COOKIES;NAME@BACKEND`` into ``VALUE@BACKEND``. It looks ahead for the name, to take linear time.
_FIND_VALUE: Final = r"regsub('^(?=.*;([^@]+)(@.*))(?:.*?[; ])??\\1=([0-9a-f]+).*','\\3\\2')"
#: The condition tries each Cookie header, and stops at the first that gives a server's name, which has dots.
USE_SERVER: Final = (
    f"use-server %[var(txn.wanted)] if {_IS_STICKY} "
    f'{{ "req.fhdr(cookie),concat(;,txn.sticky),{_FIND_VALUE},map({STICKY_MAP},none),set-var(txn.wanted)" -m sub . }}'
)
#: A shared cache that stored the cookie would send all its clients to one task.
ON_RESPONSE: Final = (
    f'http-response add-header Set-Cookie "%[var(txn.cookie)]; {_ATTRIBUTES}" if {_IS_STICKY} '
    "!{ srv_name,strcmp(txn.wanted) eq 0 } "
    f"{{ srv_name,concat(/,txn.sticky),map({STICKY_MAP}),set-var(txn.cookie) -m found }}\n"
    "  http-response add-header Cache-Control private if { var(txn.cookie) -m found }"
)


def entries(backend: str, servers: Iterable[ServerKey]) -> dict[str, str]:
    """Returns the map entries of a sticky backend, given the servers that take new requests."""
    found = {}
    for server in servers:
        name, value = f"__Host-orch-{_digest(server.service_id)}", _digest(server.task_id)
        found[f"{value}@{backend}"] = server.name
        found[f"{server.name}/{name}@{backend}"] = f"{name}={value}"
        found[backend] = f"{name}@{backend}"
    return found


def keys_by_backend(keys: Iterable[str]) -> dict[str, set[str]]:
    """Groups the keys of the map."""
    grouped: dict[str, set[str]] = {}
    for key in keys:
        grouped.setdefault(re.split(r"[@/]", key)[-1], set()).add(key)
    return grouped


def _digest(object_id: str) -> str:
    """Without the prefix, a task's cookie would begin with its default host name."""
    return hashlib.sha256(f"sticky {object_id}".encode()).hexdigest()[:16]
