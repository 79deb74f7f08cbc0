"""Converts a route's `redirects`, `headers` and `rate_limit` into the map entries that web_rules.lua looks up.

The ID of a route's web rules is a hash of their content, and is the prefix of all their keys. So entries never change,
and a single command switches a route to different web rules. The paths of redirects are in hexadecimal, and targets and
headers in Base64, so that HAProxy cannot take any part of them for a command or an expression.
See docs/decisions/0126-web-rules.md.
"""

import hashlib
from base64 import b64encode
from collections.abc import Iterable
from typing import NamedTuple

from orch_model.ingress.rate_limits import PERIODS_S, RateLimit, parse_rate_limit
from orch_model.ingress.redirects import parse_redirect
from orch_model.ingress.response_headers import normal_header
from orch_model.ingress.syntax import is_below, is_valid_path
from orch_proto.types_pb2 import Route


class WebRules(NamedTuple):
    """The redirects, headers and rate limits that apply to the requests of one route."""

    route_path: str
    redirects: list[tuple[str, str]]
    headers: list[tuple[str, str]]
    #: The rate limits of all of the service's routes on the host, each with the path of its route. With another
    #: spelling of its path, such as ``//api/login``, a request reaches the same application through another route.
    limits: list[tuple[str, str]]

    @classmethod
    def of(cls, route: Route, routes_of_service: Iterable[Route]) -> WebRules:
        """Returns the web rules for a route, given all routes of its service."""
        of_host = (each for each in routes_of_service if each.host == route.host)
        limits = sorted((each.path, text) for each in of_host for text in each.rate_limit)
        return cls(route.path, sorted(route.redirects.items()), sorted(route.headers.items()), limits)

    @property
    def id(self) -> str:
        """A hash of the web rules, or "" if there are none."""
        if not (self.redirects or self.headers or self.limits):
            return ""
        return hashlib.sha256(repr(self).encode()).hexdigest()[:32]

    def entries(self) -> dict[str, str]:
        """Returns the entries for HAProxy's map. The last one has the key `main_key`.

        Raises:
            ValueError: a value is not valid, although the managers have accepted it.
        """
        found = self._redirect_entries() | self._limit_entries()
        if self.headers:
            found["headers"] = _base64("".join("{}:{}\n".format(*normal_header(*each)) for each in self.headers))
        prefix = self.id
        return {f"{prefix}/{key}": value for key, value in found.items()} | {main_key(prefix): "on"}

    def _redirect_entries(self) -> dict[str, str]:
        """Returns an entry for each redirect.

        The script looks up a path followed by "/" and ".". So a prefix also matches the path without its last slash,
        and an exact path, whose key has both, is the longer match.
        """
        found = {}
        for source, target in self.redirects:
            each = parse_redirect(source, target)
            key = _hex(each.source) if each.is_prefix else _hex(f"{each.source}/") + "."
            rest_starts_at = len(each.source) + 1 if each.keeps_rest else 0
            fields = (each.status, rest_starts_at, each.origin + each.path, each.query, each.fragment)
            found[f"redirect/{key}"] = _base64(" ".join(map(str, fields)))
        return found

    def _limit_entries(self) -> dict[str, str]:
        """Returns an entry for each rate limit within the route's path, and one for the strictest limit of all."""
        found = {}
        limits = []
        for route_path, text in self.limits:
            limit = parse_rate_limit(text)
            limit = limit._replace(path=limit.path or route_path)
            if not is_valid_path(limit.path):
                raise ValueError(f"{limit.path!r} is not a valid path")
            limits.append(limit)
            # The limits are sorted by route, so a route's own limit replaces that of a route with a shorter path.
            if is_below(route_path, self.route_path):
                found[f"limit{limit.path.lower()}/"] = _limit_text(limit)
        if limits:
            found["strictest"] = _limit_text(min(limits, key=lambda each: each.requests_per_s))
        return found


def main_key(rules_id: str) -> str:
    """Returns the key of the entry that exists only while all other entries of these web rules exist."""
    return f"{rules_id}/complete"


def _limit_text(limit: RateLimit) -> str:
    return f"{limit.requests}:{PERIODS_S[limit.unit]}:{limit.path.lower()}"


def _hex(text: str) -> str:
    return text.encode().hex().upper()


def _base64(text: str) -> str:
    return b64encode(text.encode()).decode()
