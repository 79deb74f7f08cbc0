"""What HAProxy reports about requests: counters, lines of the access log, and requests that wait for a task."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

from orch_agent.ingress.desired import RouteKey, ServerKey
from orch_model.usage import RESPONSE_BOUNDS_MS

#: The columns of ``show stat`` that only grow. Responses are counted when they end.
COUNTERS: Final = (
    *("stot", "wretr", "wredis", "econ", "eresp", "cli_abrt", "srv_abrt"),
    *("hrsp_1xx", "hrsp_2xx", "hrsp_3xx", "hrsp_4xx", "hrsp_5xx", "hrsp_other"),
)
#: The further counters of a route as a whole: its responses in each bucket of `RESPONSE_BOUNDS_MS`.
TIME_COUNTERS: Final = tuple(f"gpc{bucket}" for bucket in range(len(RESPONSE_BOUNDS_MS)))
#: The further counter of a server: the gRPC calls that it has failed. They are also among its 2xx responses.
FAILED_CALLS: Final = "failed_calls"


@dataclass(frozen=True, slots=True)
class Sample:
    """A row of ``show stat``."""

    route: RouteKey
    #: None for the route as a whole, which includes redirects, queued requests and those that no task answered.
    server: ServerKey | None
    #: How much each counter has grown since the previous sample of this row, also across restarts.
    increase: Mapping[str, int]
    #: The number of open requests, including queued ones and WebSockets.
    in_flight: int


@dataclass(frozen=True, slots=True)
class Access:
    """A finished request."""

    route: RouteKey | None
    server: ServerKey | None
    #: The values of `orch_agent.ingress.config.ACCESS_FIELDS`. The client chooses some of them.
    fields: Mapping[str, str]


@dataclass(slots=True)
class Observers:
    """Callbacks, which run on the event loop."""

    #: Gets the last sample of a server or a route, before it is deleted.
    on_final: Callable[[Sample], None] = lambda _sample: None
    #: Gets the ID of a service, about once a second while a request waits for one of its tasks.
    on_wake: Callable[[str], None] = lambda _service_id: None
    #: Only called while the access log is on.
    on_access: Callable[[Access], None] = lambda _access: None
