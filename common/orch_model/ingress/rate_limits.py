"""Parses and validates the `rate_limit` of a route, which limits the requests of each client."""

import re
from collections.abc import Iterable
from typing import Final, NamedTuple

from orch_model.ingress.parsing import parse_path
from orch_model.ingress.syntax import is_below

#: The length in seconds of each period that a limit may have, by its unit.
PERIODS_S: Final = {"s": 1, "m": 60, "h": 3600}
_LIMIT: Final = re.compile(rf"(?:(/\S*) +)?([1-9][0-9]{{0,8}})/([{''.join(PERIODS_S)}])")


class RateLimit(NamedTuple):
    """One entry of a route's `rate_limit`."""

    #: The path that is limited together with all paths below it, or "" for the whole route.
    path: str
    requests: int
    #: The unit of the period, which is a key of `PERIODS_S`.
    unit: str

    @property
    def requests_per_s(self) -> float:
        """The average rate that the limit allows."""
        return self.requests / PERIODS_S[self.unit]


def parse_rate_limit(text: str) -> RateLimit:
    """Parses an entry of `rate_limit`, such as ``100/s`` or ``/login 5/m``. Raises ValueError if it is not valid."""
    found = _LIMIT.fullmatch(text.strip())
    if found is None:
        raise ValueError("expected requests per second, minute or hour, such as 100/s, or a path first: /login 5/m")
    return RateLimit(parse_path(found[1] or ""), int(found[2]), found[3])


def normal_rate_limit(text: str) -> str:
    """Returns an entry of `rate_limit` in normal form. Raises ValueError if it is not valid."""
    limit = parse_rate_limit(text)
    return f"{limit.path} {limit.requests}/{limit.unit}".lstrip()


def rate_limit_conflicts(route_path: str, texts: Iterable[str]) -> dict[str, str]:
    """Returns what is wrong with each of a route's limits that is outside the route or repeats a path, by its text.

    Each limit must be valid on its own.
    """
    problems = {}
    seen: dict[str, str] = {}
    for text in texts:
        path = parse_rate_limit(text).path or route_path
        if not is_below(path, route_path):
            problems[text] = f"it is outside the route: write the whole path, which starts with {route_path}"
        elif path.lower() in seen:
            problems[text] = f"{seen[path.lower()]} limits the same path: remove one"
        seen[path.lower()] = text
    return problems
