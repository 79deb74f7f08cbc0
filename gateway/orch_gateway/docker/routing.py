"""The types that Docker API handlers are written with: `ApiRoute`, `ApiRequest`, and the role check."""

import json
import re
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final

from aiohttp import web

from orch import Denial, InvalidArgument, PermissionDenied, Principal, UserRole
from orch_docker.documents import Document
from orch_docker.filters import FilterKeys, Filters, filter_keys
from orch_gateway.authentication import TASK_PREFIX
from orch_gateway.backend import Backend
from orch_gateway.docker.bodies import read_body

_UNIX_TIME: Final = re.compile(r"(-?)([0-9]{1,12})(?:\.([0-9]{1,20}))?")


@dataclass(frozen=True, slots=True)
class ApiRequest:
    """An authenticated Docker API request, with helpers that parse its parameters and body."""

    http: web.Request
    backend: Backend
    #: The API version that the client speaks, such as ``(1, 45)``.
    version: tuple[int, int]

    @property
    def reference(self) -> str:
        """The ``{id}`` in the path: an ID, an ID prefix or a name."""
        return self.http.match_info["id"]

    def text(self, name: str) -> str:
        """Returns a query parameter, or an empty string."""
        return self.http.query.get(name, "")

    def flag(self, name: str, *, default: bool = False) -> bool:
        """Returns a Boolean query parameter. As in Docker, any unrecognised value counts as true."""
        return self.http.query.get(name, str(default)).strip().lower() not in {"", "0", "no", "false", "none"}

    def integer(self, name: str, default: int | None = None) -> int:
        """Returns an integer query parameter, which is required unless it has a default.

        Raises:
            InvalidArgument: It is missing or is not a 64-bit integer.
        """
        text = self.text(name)
        if not text and default is not None:
            return default
        if not (text.isascii() and text.removeprefix("-").isdigit() and len(text) <= 18):
            raise InvalidArgument(f"invalid {name} {text!r}", "it is not an integer")
        return int(text)

    def time_ns(self, name: str) -> int:
        """Returns a query parameter of the form ``SECONDS[.FRACTION]`` as a Unix time in nanoseconds.

        Returns 0 if the parameter is absent or negative. Go's zero time is negative.
        """
        match = _UNIX_TIME.fullmatch(self.text(name) or "0")
        if match is None:
            raise InvalidArgument(f"invalid {name} {self.text(name)!r}", "it is not a Unix time in seconds")
        minus, seconds, fraction = match.groups(default="")
        if minus:
            return 0
        nanoseconds = int(fraction.ljust(9, "0")[:9])
        return min(int(seconds) * 10**9 + nanoseconds, 2**63 - 1)

    def filters(self, known: FilterKeys, *other_keys: str) -> Filters:
        """Parses the ``filters`` query parameter, and refuses keys that are not in `known` or `other_keys`."""
        return Filters.from_json(self.text("filters"), {**known, **filter_keys(*other_keys)})

    async def document(self) -> Document:
        """Reads the JSON body. An empty body is an empty object.

        Raises:
            InvalidArgument: The body is not valid JSON.
        """
        try:
            value = json.loads(await read_body(self.http) or "{}")
        except (ValueError, RecursionError) as error:
            raise InvalidArgument("invalid JSON in the request", str(error)) from error
        return Document(value)


def require_role(principal: Principal, role: UserRole, action: str) -> None:
    """Raises `PermissionDenied` unless a client has at least `role`. `action` goes into the message."""
    if principal.role.includes(role):
        return
    advice = "ask an admin for a certificate with that role"
    if principal.name.startswith(TASK_PREFIX):
        advice = f"set x-orch.docker_api, or the container label orch.docker_api, to {role}"
    why = f"it needs the role {role}, and {principal.name} has the role {principal.role}"
    raise PermissionDenied(f"{action} is denied", why, advice, denial=Denial.ROLE)


type Handler = Callable[[ApiRequest], Awaitable[web.StreamResponse]]


@dataclass(frozen=True, slots=True)
class ApiRoute:
    """One endpoint of the Docker API: its method, path and handler, and who may call it."""

    method: str
    #: An aiohttp pattern, without the version prefix.
    path: str
    handler: Handler
    #: The lowest role that may call the endpoint. The manager authorises every call as well.
    role: UserRole
    #: Whether the endpoint needs a manager on this node. Other nodes respond with 503.
    managers_only: bool = False
