"""Reads registry responses and converts unsuccessful ones into errors."""

import json
from http import HTTPStatus
from typing import Any

import urllib3

from orch_images.errors import LimitExceeded
from orch_images.reference import Reference
from orch_images.registry.errors import (
    NotInRegistry,
    RegistryBusy,
    RegistryDenied,
    RegistryError,
)
from orch_images.registry.pace import iter_body, retry_after_s

_ERROR_BYTES = 64 * 1024
_HTTP_BUSY = (502, 503, 504)


def read_body(response: urllib3.BaseHTTPResponse, limit_bytes: int, what: str) -> bytes:
    """Reads a whole response body. `what` names it in the error.

    Raises:
        LimitExceeded: the body is longer than `limit_bytes`.
    """
    raw = b"".join(iter_body(response, limit_bytes + 1))
    if len(raw) > limit_bytes:
        raise LimitExceeded(f"{what} has more than {limit_bytes} bytes; check the registry")
    return raw


def response_error(
    response: urllib3.BaseHTTPResponse, name: Reference, *, pushes: bool, has_credentials: bool
) -> RegistryError:
    """Returns the error for an unsuccessful response to a pull or push of `name`."""
    if response.status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
        return access_error(name, pushes=pushes, has_credentials=has_credentials)
    detail = _error_detail(response)
    if response.status == HTTPStatus.NOT_FOUND:
        return NotInRegistry(
            f"no such image: the registry {name.registry} has no {name.familiar}{detail}; check the name and tag"
        )
    after_s = retry_after_s(response.headers.get("Retry-After", ""))
    if response.status == HTTPStatus.TOO_MANY_REQUESTS:
        wait = f"wait {after_s:g} s" if after_s else "wait"
        return RegistryBusy(
            f"the registry {name.registry} is rate limiting this node{detail}; {wait}, log in, or use a mirror", after_s
        )
    if response.status in _HTTP_BUSY:
        return RegistryBusy(
            f"the registry {name.registry} is busy ({response.status}){detail}; try again later", after_s
        )
    advice = "try again later" if response.status >= HTTPStatus.INTERNAL_SERVER_ERROR else "check the registry"
    return RegistryError(f"the registry {name.registry} returned HTTP {response.status}{detail}; {advice}")


def access_error(name: Reference, *, pushes: bool, has_credentials: bool) -> RegistryError:
    """Returns the error for a denied request, with advice on how to log in."""
    verb = "write" if pushes else "read"
    log_in = f"orch login {name.registry}"
    if not name.repository:  # Only a login check has no repository in its reference.
        return RegistryDenied(f"the registry {name.registry} rejected the user name or password; try again")
    if has_credentials:
        return RegistryDenied(
            f"the registry {name.registry} denied {verb} access to {name.familiar}; log in as "
            f"a user who has access ({log_in}), or correct the name"
        )
    if pushes:
        return RegistryDenied(
            f"the registry {name.registry} requires a login to push {name.familiar}; log in first ({log_in})"
        )
    return NotInRegistry(
        f"the registry {name.registry} requires a login to read {name.familiar}; if the name is right, log in: {log_in}"
    )


def _error_detail(response: urllib3.BaseHTTPResponse) -> str:
    """Returns the first message of an error response in parentheses, or "" if there is none."""
    try:
        document: Any = json.loads(b"".join(iter_body(response, _ERROR_BYTES)))
        message = str(document["errors"][0]["message"])[:200]
    except ValueError, LookupError, TypeError, RecursionError, urllib3.exceptions.HTTPError, OSError:
        return ""
    return f" ({' '.join(message.split())})" if message.isprintable() else ""
