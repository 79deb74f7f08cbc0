"""Parses and validates the `redirects` of a route, which send the requests for a path or a prefix to another URL.

Clients normalise these values, and managers and nodes accept only the normalised form.
"""

import re
from collections.abc import Mapping
from typing import Final, NamedTuple
from urllib.parse import quote

from orch_model.ingress.parsing import parse_host
from orch_model.ingress.syntax import is_below, is_wildcard
from orch_proto import defaults

#: Unlike 301, this status keeps the method and the body, so a form or a webhook that posts to an old URL still works.
_DEFAULT_STATUS: Final = 308
_STATUSES: Final = ("301", "302", "303", "307", "308")
#: A character of a path (RFC 3986, section 3.3), except for "*".
_CHARACTER: Final = r"(?:[-._~A-Za-z0-9!$&'()+,;=:@/]|%[0-9A-F]{2})"
_SOURCE: Final = re.compile(rf"(?=/){_CHARACTER}+(?:(?<=/)\*)?")
_TARGET: Final = re.compile(
    r"(?:(?P<scheme>https?://)(?P<host>[^/?#:]+)(?P<port>:[0-9]{1,5})?)?"
    rf"(?P<path>/{_CHARACTER}*)?(?P<star>(?<=/)\*)?"
    rf"(?P<query>\?(?:{_CHARACTER}|[?\[\]])+)?(?P<fragment>#(?:{_CHARACTER}|\?)+)?"
)
_DOT_SEGMENT: Final = re.compile(r"/(\.|%2E){1,2}(/|$)")
_SOURCE_LENGTH: Final = 255
_TARGET_LENGTH: Final = 1024


class Redirect(NamedTuple):
    """One entry of a route's `redirects`."""

    #: The path that is redirected. A prefix ends with a slash.
    source: str
    is_prefix: bool
    #: The target's scheme, host and port, such as ``https://example.com``. Empty for a path on the same host.
    origin: str
    path: str
    #: Whether the part of the request's path after the prefix is appended to `path`.
    keeps_rest: bool
    #: The target's query with its "?", and its fragment with its "#". Either may be empty.
    query: str
    fragment: str
    status: int


def parse_redirect(source: str, target: str) -> Redirect:
    """Parses an entry of `redirects`, such as ``/blog/*`` with ``https://blog.example.com/* 302``.

    Raises:
        ValueError: the path, the target or the status is not valid.
    """
    source = _escaped(source)
    if not _SOURCE.fullmatch(source) or "//" in source or ":/" in source or _DOT_SEGMENT.search(source):
        raise ValueError("expected a path such as /old, or a prefix such as /old/*, without a query or spaces")
    url, _, status = target.strip().partition(" ")
    url = _escaped(url)
    found = _TARGET.fullmatch(url)
    if found is None or not (found["host"] or found["path"]):
        raise ValueError("expected a target such as /new, /new/* or https://example.com/new, and optionally a status")
    path = found["path"] or "/"
    if path.startswith("//") or _DOT_SEGMENT.search(path):
        raise ValueError("the target's path starts with // or has a dot segment: write a plain path, or a whole URL")
    origin = ""
    if found["host"]:
        host = parse_host(found["host"])
        if is_wildcard(host):
            raise ValueError("the target needs one host, such as shop.example.com")
        origin = f"{found['scheme']}{host}{found['port'] or ''}"
    if found["star"] and not source.endswith("*"):
        raise ValueError("a * in the target stands for the rest of a prefix: end the path with /* too, or remove it")
    if status and status.strip() not in _STATUSES:
        raise ValueError(f"the status after the target is one of {', '.join(_STATUSES)}; write a space in a URL as %20")
    redirect = Redirect(
        source=source.removesuffix("*"),
        is_prefix=source.endswith("*"),
        origin=origin,
        path=path,
        keeps_rest=bool(found["star"]),
        query=found["query"] or "",
        fragment=found["fragment"] or "",
        status=int(status or _DEFAULT_STATUS),
    )
    if len(source) > _SOURCE_LENGTH or len(_target_text(redirect)) > _TARGET_LENGTH:
        raise ValueError(f"the limit is {_SOURCE_LENGTH} characters for the path, and {_TARGET_LENGTH} for the target")
    return redirect


def normal_redirect(source: str, target: str) -> tuple[str, str]:
    """Returns an entry of `redirects` in normal form. Raises ValueError if it is not valid."""
    redirect = parse_redirect(source, target)
    return _source_text(redirect), _target_text(redirect)


def _source_text(redirect: Redirect) -> str:
    return f"{redirect.source}*" if redirect.is_prefix else redirect.source


def _target_text(redirect: Redirect) -> str:
    star = "*" if redirect.keeps_rest else ""
    status = "" if redirect.status == _DEFAULT_STATUS else f" {redirect.status}"
    return f"{redirect.origin}{redirect.path}{star}{redirect.query}{redirect.fragment}{status}"


def _escaped(text: str) -> str:
    """Percent-encodes the characters outside ASCII as browsers do, and writes all escapes in upper case."""
    text = re.sub(r"[^\x00-\x7f]+", lambda found: quote(found[0]), text)
    return re.sub(r"%[0-9A-Fa-f]{2}", lambda found: found[0].upper(), text)


def redirect_conflicts(host: str, route_path: str, entries: Mapping[str, str]) -> dict[str, str]:
    """Returns what is wrong with each of a route's redirects that is outside the route or loops, by its path.

    Each entry must be valid on its own, and in normal form.
    """
    redirects = {source: parse_redirect(source, target) for source, target in entries.items()}
    problems = {}
    for source in sorted(redirects):
        if not is_below(source, route_path):
            problems[source] = f"it is outside the route: write the whole path, which starts with {route_path}"
        elif _loops(host, source, redirects):
            problems[source] = "its target is redirected again and again: choose a target that no redirect matches"
            break  # The other redirects of a loop would only repeat the message.
    return problems


def _loops(host: str, path: str, redirects: Mapping[str, Redirect]) -> bool:
    """Returns whether a browser that asks for `path` is still being redirected after `ROUTE_REDIRECTS` requests.

    The "*" of a prefix serves as an example of the rest of a path.
    """
    own_origins = ("", f"https://{host}", f"http://{host}", f"https://{host}:443", f"http://{host}:80")
    for _ in range(defaults.ROUTE_REDIRECTS + 1):
        redirect = _longest_match(path, redirects)
        if redirect is None or redirect.origin not in own_origins:
            return False
        rest = path[len(redirect.source) :] if redirect.keeps_rest else ""
        path = redirect.path + rest
    return True


def _longest_match(path: str, redirects: Mapping[str, Redirect]) -> Redirect | None:
    if path in redirects:
        return redirects[path]
    prefix = path[:_SOURCE_LENGTH]
    while f"{prefix}/*" not in redirects and prefix:
        prefix = prefix.rpartition("/")[0]
    return redirects.get(f"{prefix}/*")
