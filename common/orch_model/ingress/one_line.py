"""Routes on one line, as flags and service labels have them."""

from __future__ import annotations

import re
from collections.abc import MutableSequence
from typing import Final

from orch_model.ingress.parsing import parse_address, parse_host, parse_path
from orch_model.x_orch_syntax import keyed_values, split_words
from orch_proto.types_pb2 import Route

_KEYS: Final = ("host", "path", "port", "strip_path", "redirect", "certificate")


def set_routes(routes: MutableSequence[Route], text: str) -> None:
    """Replaces routes with those of a text. Raises ValueError if it is not valid."""
    parsed = parse_routes(text)
    if routes or parsed:
        del routes[:]
        routes.extend(parsed)


def parse_routes(text: str) -> list[Route]:
    """Parses ``shop.example.com/api,port=8080 www.example.com,redirect=shop.example.com``.

    Raises:
        ValueError: it is not valid.
    """
    words = split_words(text)
    if "strip_path" in words:
        raise ValueError("strip_path needs a value: write strip_path=true")
    routes: list[Route] = []
    for key, value in keyed_values(words, "host", _KEYS):
        if key == "host":
            host, path = parse_address(value)
            routes.append(Route(host=host, path=path))
        elif routes:
            _set_option(routes[-1], key, value)
        else:
            raise ValueError("a route starts with its host")
    return routes


def _set_option(route: Route, key: str, value: str) -> None:
    if key == "path":
        route.path += parse_path(value)
    elif key == "port":
        if not re.fullmatch(r"[0-9]{1,5}", value) or not 0 < int(value) < 2**16:
            raise ValueError("port is a number from 1 to 65535")
        route.port = int(value)
    elif key == "redirect":
        route.redirect = parse_host(value)
    elif key == "certificate":
        route.certificate = value
    elif key == "strip_path":
        if value not in ("true", "false"):
            raise ValueError("strip_path is true or false")
        route.strip_path = value == "true"
