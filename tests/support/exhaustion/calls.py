"""What the test of exhaustion knows about a call, whichever API it belongs to."""

import re
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final

from support.exhaustion.fixtures import User

#: How much an upload sends before it stalls for good.
UPLOAD_BYTES: Final = 4 << 20
#: How long an ordinary request may take.
SERVED_S: Final = 60
_DESTRUCTIVE: Final = re.compile("remove|delete|prune|stop$|restart", re.IGNORECASE)


@dataclass
class Outcome:
    """What has come of a request so far."""

    received_bytes: int = 0
    #: Why the request was turned away before it could get at a fixture, as invalid, forbidden or about nothing.
    refusal: str = ""


@dataclass(frozen=True)
class Request:
    """One way in which one user makes a call."""

    user: User
    #: Sends the request, and reads the answer to its end. Without an `Outcome`, it reads nothing and never returns.
    send: Callable[[Outcome | None], Awaitable[None]]


@dataclass(frozen=True)
class Call:
    """A gRPC method with one kind of request, an endpoint of the Docker API, or a call of the web UI."""

    name: str
    #: Several requests, because a field such as `name` does not say which of the fixtures it should name.
    requests: list[Request]
    #: Whether some user may make the call, so that one of the requests must not be refused.
    is_permitted: bool = True

    @property
    def is_destructive(self) -> bool:
        """Whether the name suggests that the call destroys a fixture. Such calls go last, which saves restoring it."""
        return bool(_DESTRUCTIVE.search(self.name))
