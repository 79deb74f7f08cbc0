"""Defaults and limits of routes and their certificates."""

from typing import Final

from orch_proto.defaults.table import SettingGroup

_group = SettingGroup("Routes and certificates")
HTTP_PORT: Final = _group.add("port for HTTP", 80, "count", "default", "HTTP-01 challenges use no other")
HTTPS_PORT: Final = _group.add("port for HTTPS", 443, "count", "default", "the one that browsers use")
TRAFFIC_RATE_WINDOW_MS: Final = _group.add(
    "period over which request rates are averaged", 30_000, "ms", "default", "several reports of each node"
)
TRAFFIC_REPORT_ITEMS: Final = _group.add(
    "counters in a node's report of requests", 4096, "count", "limit", "the rest follows in the next report"
)
SERVICE_ROUTES: Final = _group.add("routes per service", 256, "count", "limit", "they are sent to nodes together")
ROUTE_HOLD_MS: Final = _group.add(
    "time for which a request waits for a task", 30_000, "ms", "limit", "then it gets 503"
)
IDLE_AFTER_MIN_MS: Final = _group.add("shortest x-orch.idle_after", 1000, "ms", "limit", "HAProxy counts in seconds")
OWN_CERTIFICATE_BYTES: Final = _group.add(
    "chain and key of a route's own certificate", 15_000, "bytes", "limit", "HAProxy takes them in one command"
)
