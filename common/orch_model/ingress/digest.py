"""Lets a client ask whether a node serves the routes and certificates that the client has read."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable

from orch_proto.types_pb2 import Route


def routes_digest(routes: Iterable[Route], expiry_unix_ms: Callable[[str], int]) -> str:
    """Returns a digest of routes in any order. A host's certificate is identified by its expiry, or 0 without one."""
    lines = (
        f"{each.host}{each.path} {each.port} {each.strip_path} {each.redirect} {expiry_unix_ms(each.host) // 1000}"
        for each in routes
    )
    return hashlib.sha256("\n".join(sorted(lines)).encode()).hexdigest()
