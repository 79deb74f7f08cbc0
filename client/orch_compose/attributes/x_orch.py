"""The attributes under a service's ``x-orch``."""

from __future__ import annotations

from typing import Final

from orch_compose.schema import (
    SCALAR,
    STRING_OR_LIST,
    Merge,
    Shape,
    Table,
    supported,
)

ROUTE: Final[Table] = {
    "host": supported(note="a DNS name; `*.example.com` needs `certificate`"),
    "path": supported(note="`/api` matches `/api` and everything below it; the longest match wins"),
    "port": supported(note="the tasks' port; default: the only one in `expose`, `ports` or the image"),
    "strip_path": supported(note="the tasks see the request without `path`"),
    "redirect": supported(note="the host that requests are redirected to, with their path and query"),
    "certificate": supported(note="a secret with your own certificate chain and key"),
}
SCHEDULE: Final[Table] = {
    "cron": supported(note="minute, hour, day, month and weekday; or a shorthand such as `@daily`"),
    "time_zone": supported(note="such as Europe/Berlin; default: UTC"),
    "overlap": supported(note="skip (default), queue, replace: for a run that is due before the last has ended"),
    "timeout": supported(note="a run is stopped after this long; default: no limit"),
}
CANARY: Final[Table] = {
    "replicas": supported(note="how many tasks get the new version first; default: 1"),
    "traffic": supported(note="their share of the requests to routes, such as 10%; default: the same for every task"),
    "promote_after": supported(note="promotes canaries that have done well for this long; default: only by hand"),
}
HTTP_CHECK: Final[Table] = {
    "port": supported(note="default: the only one in `expose`, `ports`, the routes or the image"),
    "path": supported(note="may have a query; default: /"),
}
PORT_CHECK: Final[Table] = {
    "http": supported(SCALAR | Shape.TABLE, "`8080/healthz` or `/healthz`; 200 to 399 pass", HTTP_CHECK, Merge.REPLACE),
    "tcp": supported(note="a port that must accept connections"),
}
AUTOSCALE: Final[Table] = {
    "min": supported(note="the fewest replicas; default: 1"),
    "max": supported(note="the most replicas; quotas count this number"),
    "cpu": supported(note="a target such as 70% of each replica's reservation, or else its limit, or else one core"),
    "requests": supported(note="a target in requests per second and replica, over all routes of the service"),
    "tolerance": supported(note="how far the usage may be from the target without a change; default: 10%"),
    "calm_period": supported(note="how long fewer replicas must have been enough before some stop; default: 5m"),
}
X_ORCH: Final[Table] = {
    "routes": supported(
        STRING_OR_LIST | Shape.ENTRIES, "serves `host` or `host/path` over HTTPS", ROUTE, Merge.REPLACE
    ),
    "idle_after": supported(note="scales to zero after this long without a request to a route"),
    "autoscale": supported(Shape.TABLE, "the replica count follows the CPU usage or the requests", AUTOSCALE),
    "canary": supported(Shape.TABLE, "an update stops after its first tasks, until it is promoted", CANARY),
    "healthcheck": supported(
        Shape.TABLE, "a check by the node, which replaces `healthcheck.test`", PORT_CHECK, Merge.REPLACE
    ),
    "secret_environment": supported(Shape.PAIRS, "`VARIABLE: secret`; the node sets the variable to the secret"),
    "volume": supported(note="pinned (default): tasks stay with their local volumes; any: they move, as in Swarm"),
    "schedule": supported(Shape.SCALAR | Shape.TABLE, "runs a job at the times of a cron expression", SCHEDULE),
    "max_concurrent": supported(note="how many tasks of a replicated job run at a time; default: all"),
    "userns": supported(note="same as `userns`, for files shared with other Compose tools"),
    "docker_api": supported(note="read (default), deploy, admin: the role of a mounted `/var/run/docker.sock`"),
    "docker_api_prefix": supported(
        note="in an administrator's stack, makes that socket act as the team with this name"
    ),
    "stop_delay": supported(note="time between leaving the load balancer and the stop signal; never cut short"),
    "proxy_protocol": supported(note="v1, v2: passes the client address to tasks behind a published TCP port"),
    "disconnect_grace": supported(note="how long a node may be unreachable before its tasks are replaced"),
}
