"""Validates the `headers` of a route, which the proxy sets on or removes from the responses of its tasks."""

import re
from collections.abc import Mapping
from typing import Final

from orch_proto import defaults

_NAME: Final = re.compile(r"[A-Za-z0-9][-_.A-Za-z0-9]{0,127}")
#: Printable ASCII. In particular, a value has no line break, with which it could add another header.
_VALUE: Final = re.compile(r"[ -~]*")
#: The headers that describe the connection or the encoding of a message, in lower case.
_PROTOCOL_HEADER: Final = re.compile(
    r"connection|proxy-connection|keep-alive|upgrade|te|trailer|transfer-encoding|content-length|content-range"
    r"|sec-websocket-.*|grpc-.*"
)
#: The headers that must be set in another way, with the advice for each.
_SET_ELSEWHERE: Final = {
    "strict-transport-security": "use the route's hsts instead",
    "content-encoding": "use the route's compress instead",
    "set-cookie": "it would replace the cookies of the application and of sticky, so set it in the application",
}


def normal_header(name: str, value: str) -> tuple[str, str]:
    """Returns an entry of `headers` in normal form. Raises ValueError if it is not valid."""
    if not _NAME.fullmatch(name):
        raise ValueError("the name of a header has up to 128 letters, digits and -_., such as X-Frame-Options")
    if _PROTOCOL_HEADER.fullmatch(name.lower()):
        raise ValueError("changing this header would break the response: remove it")
    if name.lower() in _SET_ELSEWHERE:
        raise ValueError(_SET_ELSEWHERE[name.lower()])
    value = value.strip()
    if not _VALUE.fullmatch(value):
        raise ValueError("the value of a header is one line of printable ASCII; in YAML, fold a long one with >")
    return name, value


def header_conflicts(headers: Mapping[str, str]) -> dict[str, str]:
    """Returns what is wrong with each of a route's headers that is repeated or exceeds their total size, by name."""
    problems = {}
    seen: dict[str, str] = {}
    for name in sorted(headers):
        if seen.setdefault(name.lower(), name) != name:
            problems[name] = f"it is the same header as {seen[name.lower()]}: remove one"
    size = sum(len(name) + len(value) for name, value in headers.items())
    if size > defaults.ROUTE_HEADERS_BYTES:
        longest = max(sorted(headers), key=lambda name: len(headers[name]))
        limit = defaults.ROUTE_HEADERS_BYTES
        problems[longest] = f"the route's headers have {size} characters, but the limit is {limit}: shorten them"
    return problems
