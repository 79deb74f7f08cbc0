"""The types in which HAProxy's activity is reported: request counters, access log lines and queued requests."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

from orch_agent.ingress.desired import RouteKey, ServerKey
from orch_model.usage import RESPONSE_BOUNDS_MS

#: The columns of ``show stat`` that count responses by status. A server's responses are counted when they begin, and a
#: route's when they end.
STATUSES: Final = ("hrsp_1xx", "hrsp_2xx", "hrsp_3xx", "hrsp_4xx", "hrsp_5xx", "hrsp_other")
#: The columns of ``show stat`` that are monotonic counters.
COUNTERS: Final = ("stot", "wretr", "wredis", "econ", "eresp", "cli_abrt", "srv_abrt", *STATUSES)
#: Additional counters of a whole route: the number of its responses in each time bucket of `RESPONSE_BOUNDS_MS`.
TIME_COUNTERS: Final = tuple(f"gpc{bucket}" for bucket in range(len(RESPONSE_BOUNDS_MS)))
#: An additional counter of a server: the number of its failed gRPC calls. They are also counted as 2xx responses.
FAILED_CALLS: Final = "failed_calls"
#: An additional counter of a whole route: the requests that were refused because of their password. No other counter
#: includes them.
WRONG_PASSWORDS: Final = "wrong_passwords"


@dataclass(frozen=True, slots=True)
class Sample:
    """One reading of the request counters of a route or of one of its servers, from HAProxy's ``show stat``."""

    route: RouteKey
    #: The server, or None for the whole route, which includes redirects, queued requests and requests that no task
    #: answered.
    server: ServerKey | None
    #: How much each counter has grown since the previous sample of this route or server, also across restarts.
    increase: Mapping[str, int]
    #: The number of open requests, including queued ones and WebSockets.
    in_flight: int
    #: For a server: how many of the open requests are WebSockets or event streams.
    streams: int = 0
    #: The name of the backend. A route has two for a moment after `compress` has changed, with the same servers.
    backend: str = ""


@dataclass(frozen=True, slots=True)
class Access:
    """A finished request from HAProxy's access log, with the route and server that handled it, if they are known."""

    route: RouteKey | None
    server: ServerKey | None
    #: The values of `orch_agent.ingress.config.ACCESS_FIELDS`. Some are chosen by the client, and cannot be trusted.
    fields: Mapping[str, str]


@dataclass(slots=True)
class Observers:
    """The callbacks through which the rest of the agent observes the proxy's traffic. They run on the event loop."""

    #: Called with the last sample of a server or a route, before it is deleted.
    on_final: Callable[[Sample], None] = lambda _sample: None
    #: Called with a service's ID about once a second while a request is queued for that service.
    on_wake: Callable[[str], None] = lambda _service_id: None
    #: Called with each finished request, but only while the access log is enabled.
    on_access: Callable[[Access], None] = lambda _access: None
