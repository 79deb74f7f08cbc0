"""Defaults and limits of routes and their certificates."""

from typing import Final

from orch_proto.defaults.table import MIB, SettingGroup

_group = SettingGroup("Routes and certificates")
HTTP_PORT: Final = _group.add(
    "port for HTTP", 80, "count", "default", "ACME's HTTP-01 challenges work only on this port"
)
HTTPS_PORT: Final = _group.add("port for HTTPS", 443, "count", "default", "the port that browsers use")
TRAFFIC_RATE_WINDOW_MS: Final = _group.add(
    "period over which request rates are averaged", 30_000, "ms", "default", "spans several reports from each node"
)
REVISION_METRICS_KEPT_MS: Final = _group.add(
    "time for which a revision's metrics outlive its tasks", 60_000, "ms", "default", "for a last scrape"
)
ACCESS_LOG_FILE_BYTES: Final = _group.add(
    "size of an access log file", 50 * MIB, "bytes", "limit", "a node keeps two, with about 200,000 requests each"
)
TRAFFIC_REPORT_ITEMS: Final = _group.add(
    "counters in a node's report of requests", 4096, "count", "limit", "the rest follows in the next report"
)
ROUTE_FAILING_PERCENT: Final = _group.add(
    "percentage of errors at which a route is failing",
    10,
    "count",
    "default",
    "the route recovers below half of this percentage",
)
ROUTE_CRITICAL_PERCENT: Final = _group.add(
    "percentage of errors at which a failing route is critical",
    50,
    "count",
    "default",
    "at this rate, hardly any visit to a site succeeds",
)
ROUTE_FAILING_ERRORS: Final = _group.add(
    "minimum number of errors for a route to count as failing",
    5,
    "count",
    "default",
    "fewer errors may be a coincidence",
)
ROUTE_FAILING_MS: Final = _group.add(
    "how long errors must continue for a route to count as failing", 30_000, "ms", "default", "a burst is not a problem"
)
ROUTE_SILENCE_MS: Final = _group.add(
    "time for which a route stays failing without requests",
    3_600_000,
    "ms",
    "default",
    "a lack of requests does not show that the route has recovered",
)
ROUTE_HANG_MS: Final = _group.add(
    "time without any response after which a task counts as hung, if a client has given up",
    20_000,
    "ms",
    "default",
    "an abandoned request suggests that the delay is not intended",
)
ROUTE_PATIENT_HANG_MS: Final = _group.add(
    "time without any response after which a task counts as hung, if all clients are still waiting",
    120_000,
    "ms",
    "default",
    "long polls are shorter; an h2c task gets this long even after a client has given up",
)
ANALYSIS_ERRORS: Final = _group.add(
    "minimum number of failed requests to fail a new revision that also gives good answers",
    10,
    "count",
    "default",
    "starting a task may cause a few errors",
)
ANALYSIS_STABLE_REQUESTS: Final = _group.add(
    "minimum number of requests in a span of the stable revision's baseline, if it has had that many",
    5,
    "count",
    "default",
    "fewer requests give no meaningful rate",
)
ANALYSIS_MARGIN_PERCENT: Final = _group.add(
    "percentage points by which a new revision's error rate may exceed the stable revision's",
    5,
    "count",
    "default",
    "only a clear failure is acted on",
)
ANALYSIS_UNANSWERED_MARGIN_PERCENT: Final = _group.add(
    "the same margin for errors and unanswered requests together",
    20,
    "count",
    "default",
    "clients also give up for reasons of their own, and on a task whose caches are cold",
)
ANALYSIS_OVERDUE_MS: Final = _group.add(
    "time after which an open request without a response counts as unanswered",
    15_000,
    "ms",
    "default",
    "a task's first responses may be slow",
)
ANALYSIS_QUIET_FAILURES: Final = _group.add(
    "minimum number of failed requests to fail a new revision that has given no good answer",
    3,
    "count",
    "default",
    "a quiet site gets few requests during a rollout",
)
ANALYSIS_WARM_UP_MS: Final = _group.add(
    "time from a new revision's first requests until those few failures fail it",
    8_000,
    "ms",
    "default",
    "many servers answer 503 while they start",
)
ANALYSIS_UNDECIDED_MS: Final = _group.add(
    "longest extension of the monitor period while the requests leave a rollout undecided",
    30_000,
    "ms",
    "default",
    "enough for clients to give up on a task that hangs",
)
ANALYSIS_RECENT_MS: Final = _group.add(
    "window for a new revision's recent error rate",
    60_000,
    "ms",
    "default",
    "a failure that begins late in a rollout is noticed quickly",
)
ANALYSIS_BASELINE_MS: Final = _group.add(
    "window for the stable revision's baseline error rate",
    180_000,
    "ms",
    "default",
    "time without requests is left out",
)
ANALYSIS_REPORT_PERIODS: Final = _group.add(
    "heartbeat periods for which a rollout waits for the nodes' request counts",
    2,
    "count",
    "limit",
    "an unresponsive node cannot block the rollout",
)
PROMOTION_REQUESTS: Final = _group.add(
    "minimum number of good answers for canary.promote_after",
    20,
    "count",
    "default",
    "a canary without traffic has proved nothing",
)
OWN_CERTIFICATE_WARNING_MS: Final = _group.add(
    "warning before your own certificate expires", 14 * 86_400_000, "ms", "default", "at most a third of its lifetime"
)
SERVICE_ROUTES: Final = _group.add("routes per service", 256, "count", "limit", "they are sent to nodes together")
BASIC_AUTH_PASSWORDS: Final = _group.add(
    "basic_auth passwords of a host", 256, "count", "limit", "each is an entry in the proxy"
)
BASIC_AUTH_LINES: Final = _group.add(
    "lines in a secret with basic_auth passwords",
    1024,
    "count",
    "limit",
    "the leader reads all of them during a deploy",
)
ACCESS_RULES_BYTES: Final = _group.add(
    "size of a service's access rules",
    MIB,
    "bytes",
    "limit",
    "they are sent to nodes together; a password takes 34 bytes for each host",
)
BASIC_AUTH_LINE_BYTES: Final = _group.add(
    "size of a basic_auth user name and password", 512, "bytes", "limit", "both are sent in one HTTP header"
)
ROUTE_QUEUE_TIMEOUT_MS: Final = _group.add(
    "time for which a request waits for a task", 30_000, "ms", "limit", "then it gets 503"
)
PEER_LOST_MS: Final = _group.add(
    "time that a node is unresponsive before open requests to it are ended",
    30_000,
    "ms",
    "limit",
    "even a late reply to a ping counts as a response",
)
ROUTE_LAST_RESPONSE_MS: Final = _group.add(
    "time that a request may stay open after its task has exited",
    120_000,
    "ms",
    "limit",
    "a slow client may still be reading",
)
FORWARD_AUTH_TIMEOUT_MS: Final = _group.add(
    "time for a forward-auth service's task to answer", 5000, "ms", "limit", "then the request gets 503"
)
IDLE_AFTER_MIN_MS: Final = _group.add("shortest x-orch.idle_after", 1000, "ms", "limit", "HAProxy counts in seconds")
AUTOSCALE_INTERVAL_MS: Final = _group.add("time between autoscaling decisions", 5000, "ms", "default", "one heartbeat")
AUTOSCALE_WARM_UP_MS: Final = _group.add(
    "time until a new task's CPU usage counts",
    30_000,
    "ms",
    "default",
    "the task's start_period applies if it is longer",
)
AUTOSCALE_TOLERANCE_PERCENT: Final = _group.add(
    "x-orch.autoscale.tolerance in per cent", 10, "count", "default", "as in Kubernetes"
)
AUTOSCALE_SCALE_DOWN_DELAY_MS: Final = _group.add(
    "x-orch.autoscale.scale_down_delay", 300_000, "ms", "default", "as in Kubernetes"
)
OWN_CERTIFICATE_BYTES: Final = _group.add(
    "size of the chain and key of a route's own certificate",
    15_000,
    "bytes",
    "limit",
    "HAProxy must receive both in one command",
)
ACME_DIRECTORY: Final = _group.add_text(
    "ACME directory", "https://acme-v02.api.letsencrypt.org/directory", "Let's Encrypt; a playground has `off`"
)
LOCAL_CERTIFICATE_LIFETIME_MS: Final = _group.add(
    "lifetime of the local CA's certificates", 7_776_000_000, "ms", "default", "macOS rejects much longer lifetimes"
)
ACME_ORDERS_AT_ONCE: Final = _group.add(
    "concurrent ACME orders", 4, "count", "limit", "each is a process of about 50 MiB"
)
ACME_ORDER_TIMEOUT_MS: Final = _group.add(
    "timeout for an ACME order", 120_000, "ms", "limit", "it usually takes seconds"
)
ACME_NODE_WAIT_MS: Final = _group.add(
    "time that an ACME order waits for the ingress nodes", 15_000, "ms", "limit", "a renewal waits a third as long"
)
ACME_FAILED_VALIDATIONS: Final = _group.add(
    "failed ACME validations per host and hour", 4, "count", "limit", "the default CA allows 5"
)
ACME_VALIDATION_RETRY_MS: Final = _group.add(
    "retry delay after a failed ACME validation",
    900_000,
    "ms",
    "default",
    "doubles each time; a deploy retries at once",
)
ACME_RETRY_MS: Final = _group.add(
    "retry delay after an ACME order fails for a reason other than validation",
    15_000,
    "ms",
    "default",
    "doubles each time",
)
ACME_LONGEST_RETRY_MS: Final = _group.add(
    "longest retry delay for an ACME order",
    21_600_000,
    "ms",
    "limit",
    "CAs block a name whose orders keep failing for months",
)
ACME_KEPT_CERTIFICATES: Final = _group.add(
    "certificates kept for hosts without a route",
    1000,
    "count",
    "limit",
    "further certificates are deleted with their route",
)
ACME_NEW_ORDERS: Final = _group.add(
    "new ACME orders per team in 3 hours", 100, "count", "limit", "the default CA allows 300 for the whole cluster"
)
DNS_ZONES: Final = _group.add("DNS zones", 100, "count", "limit", "they are stored together")
DNS_ZONES_BYTES: Final = _group.add(
    "credentials of all DNS zones", MIB // 4, "bytes", "limit", "they are stored together"
)
DNS_ORDERS_AT_ONCE: Final = _group.add(
    "concurrent ACME orders with DNS challenges",
    32,
    "count",
    "limit",
    "these orders mostly wait, and share 4 additional processes",
)
DNS_ZONE_ORDERS_AT_ONCE: Final = _group.add(
    "concurrent ACME orders in one DNS zone", 8, "count", "limit", "a slow zone must leave room for other zones"
)
DNS_SIGN_IN_TIMEOUT_MS: Final = _group.add(
    "time to check a DNS zone's credentials", 20_000, "ms", "limit", "the user's command waits for the check"
)
DNS_STEP_TIMEOUT_MS: Final = _group.add(
    "time for a DNS provider to change a record", 120_000, "ms", "limit", "some providers queue changes"
)
DNS_PROPAGATION_MS: Final = _group.add(
    "time for a DNS challenge's record to reach the name servers",
    900_000,
    "ms",
    "limit",
    "most providers need under a minute",
)
DNS_RESOLVER_WAIT_MS: Final = _group.add(
    "wait for a DNS challenge's record if only a recursive resolver can be queried",
    120_000,
    "ms",
    "limit",
    "the resolver may have cached that the record does not exist",
)
DNS_ORDER_TIMEOUT_MS: Final = _group.add(
    "timeout for an ACME order with a DNS challenge", 1_500_000, "ms", "limit", "covers all its steps and waits"
)
DNS_RECORD_KEPT_MS: Final = _group.add(
    "how long the deletion of a DNS challenge's record is retried",
    86_400_000,
    "ms",
    "limit",
    "after that, the remaining record is logged",
)
DNS_RECORDS_KEPT: Final = _group.add(
    "records of DNS challenges that await deletion", 256, "count", "limit", "older records are left in their zones"
)
ROUTE_REDIRECTS: Final = _group.add(
    "length of a chain of redirects between routes", 10, "count", "limit", "a longer chain counts as a loop"
)
ROUTE_PATH_REDIRECTS: Final = _group.add(
    "entries in the redirects of a route", 256, "count", "limit", "a prefix covers any number of paths"
)
ROUTE_HEADERS_BYTES: Final = _group.add(
    "total size of the headers of a route", 4096, "bytes", "limit", "the proxy reserves this room in every response"
)
HOST_RATE_LIMITS: Final = _group.add(
    "rate limits of a service's routes on one host", 64, "count", "limit", "each of those routes gets a copy of them"
)
RATE_LIMIT_COUNTERS: Final = _group.add(
    "counters of rate limits on a node, for each of seconds, minutes and hours",
    100_000,
    "count",
    "limit",
    "a client has one for each limit and period; the oldest are dropped first",
)
WRONG_PASSWORDS_PER_MINUTE: Final = _group.add(
    "wrong basic auth passwords per client and minute",
    20,
    "count",
    "limit",
    "on each ingress node; a page may send several requests with an outdated password",
)
PASSWORD_FLOOD_REQUESTS: Final = _group.add(
    "wrong passwords for a host that count as a flood", 100, "count", "default", "more than typing errors explain"
)
PASSWORD_FLOOD_WINDOW_MS: Final = _group.add(
    "period over which wrong passwords are added up", 600_000, "ms", "default", "a flood is reported for about as long"
)
CERTIFICATE_SKEW_MS: Final = _group.add(
    "how far in the future the validity of a route's own certificate may start",
    300_000,
    "ms",
    "limit",
    "the issuer's clock may be ahead",
)
WILDCARD_ROUTE_COPIES: Final = _group.add(
    "routes of a wildcard host, multiplied by the protected hosts that it covers",
    512,
    "count",
    "limit",
    "each protected host may need a copy of each route",
)
TEAM_HOSTS: Final = _group.add(
    "hosts that a team may route", 50, "count", "limit", "all stacks share the CA's rate limits"
)
TEAM_ROUTES: Final = _group.add("routes of a team", 256, "count", "limit", "all stacks share the proxy")
TEAM_ALLOWED_RANGES: Final = _group.add(
    "ranges in allow_ips of all hosts of a team", 2048, "count", "limit", "each is up to 8 entries in every proxy"
)
TEAM_PATH_RULES: Final = _group.add(
    "redirects and rate limits of all routes of a team", 2048, "count", "limit", "each is an entry in every proxy"
)
TEAM_SERVERS: Final = _group.add(
    "routes of a team, multiplied by their tasks",
    2000,
    "count",
    "limit",
    "each pair of a route and a task is a server in every proxy",
)
PROXY_CONNECTION_LIMIT: Final = _group.add(
    "open connections and requests per client, and queued requests per route",
    4000,
    "count",
    "limit",
    "on each ingress node",
)
PROXY_BACKENDS: Final = _group.add(
    "initial capacity of the proxy, in routes",
    256,
    "count",
    "default",
    "when it is full, the proxy reloads with twice the capacity",
)
PROXY_COMPRESSING_BACKENDS: Final = _group.add(
    "additional initial capacity of the proxy for routes with compress", 32, "count", "default", "it doubles too"
)
PROXY_START_MS: Final = _group.add(
    "time for the proxy to start or reload", 30_000, "ms", "limit", "a proxy that does not respond by then is restarted"
)
READY_NOTICE_MS: Final = _group.add(
    "time that a stopping node keeps serving routes after it reports not ready",
    10_000,
    "ms",
    "default",
    "long enough for a few of a load balancer's health checks",
)
READY_CHECK_AGE_MS: Final = _group.add(
    "how recent a readiness check must be for a stopping node to wait for load balancers",
    60_000,
    "ms",
    "default",
    "without recent checks, no load balancer would notice that the node is not ready",
)
PROXY_SILENCE_MS: Final = _group.add(
    "time that the proxy is unresponsive before a problem is reported",
    15_000,
    "ms",
    "default",
    "a starting proxy gets its start timeout instead",
)
PROXY_CONFIRM_MS: Final = _group.add(
    "time that an agent waits for the proxy to apply an assignment",
    10_000,
    "ms",
    "limit",
    "a dead proxy must not stop updates",
)
