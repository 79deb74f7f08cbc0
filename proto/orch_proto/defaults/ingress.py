"""Defaults and limits of routes and their certificates."""

from typing import Final

from orch_proto.defaults.table import MIB, SettingGroup

_group = SettingGroup("Routes and certificates")
HTTP_PORT: Final = _group.add("port for HTTP", 80, "count", "default", "HTTP-01 challenges use no other")
HTTPS_PORT: Final = _group.add("port for HTTPS", 443, "count", "default", "the one that browsers use")
TRAFFIC_RATE_WINDOW_MS: Final = _group.add(
    "period over which request rates are averaged", 30_000, "ms", "default", "several reports of each node"
)
REVISION_METRICS_KEPT_MS: Final = _group.add(
    "time for which a revision's metrics outlive its tasks", 60_000, "ms", "default", "for a last scrape"
)
ACCESS_LOG_FILE_BYTES: Final = _group.add(
    "file of the access log", 50 * MIB, "bytes", "limit", "a node keeps two, with about 200,000 requests each"
)
TRAFFIC_REPORT_ITEMS: Final = _group.add(
    "counters in a node's report of requests", 4096, "count", "limit", "the rest follows in the next report"
)
ROUTE_FAILING_PERCENT: Final = _group.add(
    "percentage of errors at which a route is failing", 10, "count", "default", "it recovers below half of that"
)
ROUTE_CRITICAL_PERCENT: Final = _group.add(
    "percentage at which that is critical", 50, "count", "default", "hardly a visit succeeds"
)
ROUTE_FAILING_ERRORS: Final = _group.add(
    "fewest errors of a failing route", 5, "count", "default", "fewer can be chance"
)
ROUTE_FAILING_MS: Final = _group.add(
    "time for which a route's errors must continue", 30_000, "ms", "default", "a burst is not a problem"
)
ROUTE_SILENCE_MS: Final = _group.add(
    "time for which a route stays failing without requests", 3_600_000, "ms", "default", "silence is not recovery"
)
ROUTE_HANG_MS: Final = _group.add(
    "time without any answer after which a task hangs", 20_000, "ms", "default", "if a client has given up"
)
ROUTE_PATIENT_HANG_MS: Final = _group.add(
    "that time while all clients still wait", 120_000, "ms", "default", "long polls are shorter"
)
ANALYSIS_ERRORS: Final = _group.add(
    "fewest errors that fail a release", 10, "count", "default", "a start may cost a few"
)
ANALYSIS_STABLE_REQUESTS: Final = _group.add(
    "fewest requests of the stable revision to compare with", 5, "count", "default", "fewer say nothing"
)
ANALYSIS_MARGIN_PERCENT: Final = _group.add(
    "percentage of further errors that a release may have", 5, "count", "default", "only a clear failure is acted on"
)
ANALYSIS_RECENT_MS: Final = _group.add(
    "period of a release's recent requests", 60_000, "ms", "default", "a late failure shows soon"
)
ANALYSIS_BASELINE_MS: Final = _group.add(
    "period of the stable revision's last requests", 180_000, "ms", "default", "time without requests is left out"
)
ANALYSIS_REPORT_PERIODS: Final = _group.add(
    "heartbeats for which an update awaits reports of requests", 2, "count", "limit", "a silent node cannot block it"
)
PROMOTION_REQUESTS: Final = _group.add(
    "fewest requests for canary.promote_after", 20, "count", "default", "an untried canary has not done well"
)
OWN_CERTIFICATE_WARNING_MS: Final = _group.add(
    "warning before your own certificate expires", 14 * 86_400_000, "ms", "default", "at most a third of its lifetime"
)
SERVICE_ROUTES: Final = _group.add("routes per service", 256, "count", "limit", "they are sent to nodes together")
BASIC_AUTH_PASSWORDS: Final = _group.add("passwords of a host", 256, "count", "limit", "each is an entry in the proxy")
BASIC_AUTH_LINES: Final = _group.add(
    "lines of a secret with passwords", 1024, "count", "limit", "the leader reads all of them during a deploy"
)
ACCESS_RULES_BYTES: Final = _group.add(
    "access rules of a service", MIB, "bytes", "limit", "they are sent together; a password takes 34 for each host"
)
BASIC_AUTH_LINE_BYTES: Final = _group.add("a name and its password", 512, "bytes", "limit", "they travel in a header")
ROUTE_QUEUE_TIMEOUT_MS: Final = _group.add(
    "time for which a request waits for a task", 30_000, "ms", "limit", "then it gets 503"
)
PEER_LOST_MS: Final = _group.add(
    "silence of a node after which open requests to it end", 30_000, "ms", "limit", "a late reply to a ping counts"
)
ROUTE_LAST_RESPONSE_MS: Final = _group.add(
    "time for which a request outlives its task", 120_000, "ms", "limit", "a slow client may still be reading"
)
FORWARD_AUTH_TIMEOUT_MS: Final = _group.add(
    "time for a forward-auth service's task to answer", 5000, "ms", "limit", "then the request gets 503"
)
IDLE_AFTER_MIN_MS: Final = _group.add("shortest x-orch.idle_after", 1000, "ms", "limit", "HAProxy counts in seconds")
AUTOSCALE_INTERVAL_MS: Final = _group.add("time between autoscaling decisions", 5000, "ms", "default", "one heartbeat")
AUTOSCALE_WARM_UP_MS: Final = _group.add(
    "time until a new task's CPU usage counts", 30_000, "ms", "default", "or its start_period, if that is longer"
)
AUTOSCALE_TOLERANCE_PERCENT: Final = _group.add(
    "x-orch.autoscale.tolerance in per cent", 10, "count", "default", "as in Kubernetes"
)
AUTOSCALE_SCALE_DOWN_DELAY_MS: Final = _group.add(
    "x-orch.autoscale.scale_down_delay", 300_000, "ms", "default", "as in Kubernetes"
)
OWN_CERTIFICATE_BYTES: Final = _group.add(
    "chain and key of a route's own certificate", 15_000, "bytes", "limit", "HAProxy takes them in one command"
)
ACME_DIRECTORY: Final = _group.add_text(
    "ACME directory", "https://acme-v02.api.letsencrypt.org/directory", "Let's Encrypt; a playground has `off`"
)
LOCAL_CERTIFICATE_LIFETIME_MS: Final = _group.add(
    "lifetime of the local CA's certificates", 7_776_000_000, "ms", "default", "macOS rejects much longer ones"
)
ACME_ORDERS_AT_ONCE: Final = _group.add("concurrent orders", 4, "count", "limit", "each is a process of about 50 MiB")
ACME_ORDER_TIMEOUT_MS: Final = _group.add("duration of an order", 120_000, "ms", "limit", "it usually takes seconds")
ACME_NODE_WAIT_MS: Final = _group.add(
    "time for which an order waits for the nodes", 15_000, "ms", "limit", "a renewal waits a third of it"
)
ACME_FAILED_VALIDATIONS: Final = _group.add(
    "failed validations per host and hour", 4, "count", "limit", "the default CA allows 5"
)
ACME_VALIDATION_RETRY_MS: Final = _group.add(
    "delay after a failed validation", 900_000, "ms", "default", "it doubles; a deploy retries at once"
)
ACME_RETRY_MS: Final = _group.add("delay after another failure of an order", 15_000, "ms", "default", "it doubles")
ACME_LONGEST_RETRY_MS: Final = _group.add(
    "longest delay between orders", 21_600_000, "ms", "limit", "CAs block names that fail all day for months"
)
ACME_KEPT_CERTIFICATES: Final = _group.add(
    "certificates kept for hosts without a route", 1000, "count", "limit", "further ones are deleted with their route"
)
ACME_NEW_ORDERS: Final = _group.add(
    "new orders per team in 3 hours", 100, "count", "limit", "the default CA allows the whole cluster 300"
)
DNS_ZONES: Final = _group.add("DNS zones", 100, "count", "limit", "they are stored together")
DNS_ZONES_BYTES: Final = _group.add(
    "credentials of all DNS zones", MIB // 4, "bytes", "limit", "they are stored together"
)
DNS_ORDERS_AT_ONCE: Final = _group.add(
    "concurrent orders through DNS", 32, "count", "limit", "they mostly wait, and share 4 more processes"
)
DNS_ZONE_ORDERS_AT_ONCE: Final = _group.add(
    "concurrent orders in one DNS zone", 8, "count", "limit", "a slow zone leaves room for others"
)
DNS_SIGN_IN_TIMEOUT_MS: Final = _group.add(
    "time to check a DNS zone's credentials", 20_000, "ms", "limit", "the command waits for it"
)
DNS_STEP_TIMEOUT_MS: Final = _group.add(
    "time for a DNS provider to change a record", 120_000, "ms", "limit", "some wait for their own queue"
)
DNS_PROPAGATION_MS: Final = _group.add(
    "time for a record to reach the name servers", 900_000, "ms", "limit", "most providers need under a minute"
)
DNS_RESOLVER_WAIT_MS: Final = _group.add(
    "wait for a record if only a resolver answers", 120_000, "ms", "limit", "it may have cached its absence"
)
DNS_ORDER_TIMEOUT_MS: Final = _group.add(
    "duration of an order through DNS", 1_500_000, "ms", "limit", "all its steps and waits"
)
DNS_RECORD_KEPT_MS: Final = _group.add(
    "time for which deleting a challenge's record is retried", 86_400_000, "ms", "limit", "then the log names it"
)
DNS_RECORDS_KEPT: Final = _group.add(
    "records of challenges that await deletion", 256, "count", "limit", "older ones stay in their zones"
)
ROUTE_REDIRECTS: Final = _group.add("redirects in a row", 10, "count", "limit", "more count as a loop")
CERTIFICATE_SKEW_MS: Final = _group.add(
    "time before a route's own certificate becomes valid", 300_000, "ms", "limit", "the issuer's clock may be ahead"
)
WILDCARD_ROUTE_COPIES: Final = _group.add(
    "routes of a wildcard times protected hosts below it", 512, "count", "limit", "each host may need a copy of each"
)
TEAM_HOSTS: Final = _group.add(
    "hosts that a team may route", 50, "count", "limit", "all stacks share the CA's rate limits"
)
TEAM_ROUTES: Final = _group.add("routes of a team", 256, "count", "limit", "all stacks share the proxy")
TEAM_ALLOWED_RANGES: Final = _group.add(
    "ranges in allow_ips of all hosts of a team", 2048, "count", "limit", "each is up to 8 entries in every proxy"
)
TEAM_SERVERS: Final = _group.add(
    "routes times tasks of a team", 2000, "count", "limit", "each is a server in every proxy"
)
PROXY_CROWD: Final = _group.add(
    "connections and requests of one client, or queued for one route", 4000, "count", "limit", "on each ingress node"
)
PROXY_BACKENDS: Final = _group.add(
    "routes for which the proxy has room at first", 256, "count", "default", "it reloads to double the room"
)
PROXY_START_MS: Final = _group.add(
    "time for the proxy to start or reload", 30_000, "ms", "limit", "one that does not answer is started afresh"
)
READY_NOTICE_MS: Final = _group.add(
    "time for which a stopping node serves routes while not ready", 10_000, "ms", "default", "a few health checks"
)
READY_CHECK_AGE_MS: Final = _group.add(
    "age of the last readiness check for which it does so", 60_000, "ms", "default", "otherwise nobody would notice"
)
PROXY_SILENCE_MS: Final = _group.add(
    "silence of the proxy that is a problem", 15_000, "ms", "default", "a new one has its time to start"
)
PROXY_CONFIRM_MS: Final = _group.add(
    "time for which an assignment waits for the proxy", 10_000, "ms", "limit", "a dead proxy must not stop updates"
)
