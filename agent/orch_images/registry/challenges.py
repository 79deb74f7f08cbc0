"""Parses the `WWW-Authenticate` header (RFC 9110, sections 11.2, 11.3 and 11.6.1)."""

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

_NAME = r"[!#$%&'*+.^_`|~0-9A-Za-z-]+"
#: A parameter, or a bare word. Unquoted values may be any word, because some registries do not quote URLs.
_ELEMENT = re.compile(
    rf'(?P<name>{_NAME})\s*=\s*(?:"(?P<quoted>(?:[^"\\]|\\.)*)"|(?P<plain>[^\s,]*))|(?P<word>[^\s,]+)|,'
)
_ESCAPE = re.compile(r"\\(.)")


@dataclass(frozen=True, slots=True)
class Challenge:
    """An authentication method offered by a server. The scheme and parameter names are in lower case."""

    scheme: str
    parameters: Mapping[str, str]


def parse(headers: Iterable[str]) -> list[Challenge]:
    """Returns the challenges in the values of all `WWW-Authenticate` headers, in order. Malformed parts are skipped."""
    challenges = []
    parameters: dict[str, str] = {}
    for header in headers:
        after_comma = True
        for match in _ELEMENT.finditer(header):
            if match["name"]:
                value = match["plain"] if match["quoted"] is None else _ESCAPE.sub(r"\1", match["quoted"])
                parameters.setdefault(match["name"].lower(), value)
            elif match["word"] and after_comma:  # any other word is a token68, which registries do not use
                parameters = {}
                challenges.append(Challenge(match["word"].lower(), parameters))
            after_comma = match[0] == ","
    return challenges


def bearer(challenges: Iterable[Challenge]) -> Challenge | None:
    """Returns the first Bearer challenge that names a token server in its `realm`, or None."""
    for challenge in challenges:
        if challenge.scheme == "bearer" and challenge.parameters.get("realm"):
            return challenge
    return None
