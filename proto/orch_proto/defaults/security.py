"""Defaults and limits for certificates, connections, the audit log and quotas."""

from typing import Final

from orch_proto.defaults.table import KIB, MIB, SettingGroup

_group = SettingGroup("Trust")
NODE_CERTIFICATE_LIFETIME_MS: Final = _group.add(
    "node certificate lifetime", 7_776_000_000, "ms", "default", "as in Swarm"
)
NODE_CERTIFICATE_MIN_LIFETIME_MS: Final = _group.add(
    "shortest node certificate lifetime", 3_600_000, "ms", "limit", "as in Swarm: an hour"
)
ROOT_CERTIFICATE_LIFETIME_MS: Final = _group.add(
    "root certificate lifetime", 630_720_000_000, "ms", "default", "as in Swarm: 20 years"
)
CERTIFICATE_BACKDATE_MS: Final = _group.add(
    "certificate backdating", 3_600_000, "ms", "default", "as in Swarm: tolerates clock skew"
)
RENEWAL_EARLIEST: Final = _group.add(
    "earliest renewal, as a fraction of the lifetime", 0.5, "ratio", "default", "as in Swarm: leaves time to retry"
)
RENEWAL_LATEST: Final = _group.add(
    "latest renewal, as a fraction of the lifetime", 0.8, "ratio", "default", "as in Swarm: spreads out renewals"
)
USER_CERTIFICATE_LIFETIME_MS: Final = _group.add(
    "user certificate lifetime", 2_592_000_000, "ms", "default", "unused access lapses"
)
USER_CERTIFICATE_MAX_LIFETIME_MS: Final = _group.add(
    "longest user certificate lifetime", 31_622_400_000, "ms", "limit", "a leap year"
)
USER_WARNING_SHARE: Final = _group.add(
    "warning before a user's certificate expires, as a fraction of the lifetime",
    0.2,
    "ratio",
    "default",
    "6 of 30 days",
)
USER_WARNING_MAX_MS: Final = _group.add(
    "longest warning before a user's certificate expires", 1_209_600_000, "ms", "limit", "outlasts a holiday"
)
USER_WARNINGS: Final = _group.add(
    "users listed with an expiring or expired certificate", 100, "count", "limit", "limits the size of the status"
)
USER_CERTIFICATES: Final = _group.add(
    "valid user certificates", 1_000, "count", "limit", "the cluster stores each until it expires"
)
REVOCATION_CHECK_MS: Final = _group.add(
    "interval between checks of a connected user's certificate",
    1_000,
    "ms",
    "default",
    "a revocation also ends idle streams",
)
CONNECTIONS: Final = _group.add("connections to a gRPC port", 8192, "count", "limit", "enforced even during a burst")
ANONYMOUS_CONNECTIONS: Final = _group.add(
    "unauthenticated connections to a port",
    512,
    "count",
    "limit",
    "connections from the busiest addresses are closed first",
)
ANONYMOUS_CONNECTIONS_PER_ADDRESS: Final = _group.add(
    "unauthenticated connections from one address", 64, "count", "limit", "the oldest are closed"
)
ANONYMOUS_CONNECTION_MS: Final = _group.add(
    "lifetime of an unauthenticated connection", 30_000, "ms", "limit", "enough to join or to scrape"
)
CONNECTIONS_PER_CERTIFICATE: Final = _group.add(
    "connections of one node or user", 256, "count", "limit", "the oldest are closed"
)
JOIN_CALLS: Final = _group.add(
    "open calls on a connection to the join port", 2, "count", "limit", "a joining node needs one"
)
CALLS_PER_CERTIFICATE: Final = _group.add(
    "open calls of one worker or user", 1024, "count", "limit", "each exec or log stream counts as one call"
)
CALL_BYTES_PER_CERTIFICATE: Final = _group.add(
    "memory for the requests and unsent answers of one certificate",
    64 * MIB,
    "bytes",
    "limit",
    "about 20 pages of lists, or 20 streams that nobody reads",
)
CALL_BYTES: Final = _group.add(
    "memory for all requests and unsent answers", 256 * MIB, "bytes", "limit", "fits a manager with 1 GB"
)
CALL_BYTES_RESERVE: Final = _group.add(
    "part of that memory that is reserved for administrators and nodes",
    64 * MIB,
    "bytes",
    "limit",
    "an administrator can always remove a user",
)
UPLOADS_PER_CERTIFICATE: Final = _group.add(
    "requests read at once from a worker or user", 2, "count", "limit", "further requests wait"
)
UPLOAD_TIMEOUT_MS: Final = _group.add(
    "time to send a request", 120_000, "ms", "limit", "enough for the largest stack at 1.5 Mbit/s"
)
SMALL_REQUEST_BYTES: Final = _group.add(
    "size of a request from a worker or joining node", 64 * 1024, "bytes", "limit", "enough for a few certificates"
)
PEER_CALLS_PER_SECOND: Final = _group.add(
    "calls of a method per second and peer", 2, "count", "limit", "for users, only denied calls count"
)
PEER_CALL_BURST: Final = _group.add(
    "burst of calls of a method per peer", 200, "count", "limit", "many nodes can join from one address"
)
NODE_WRITE_BYTES_PER_SECOND: Final = _group.add(
    "writes per second caused by a node", 256 * 1024, "bytes", "limit", "task progress is not counted"
)
NODE_WRITE_BURST_BYTES: Final = _group.add(
    "burst of writes caused by a node", 32 * MIB, "bytes", "limit", "enough for all task statuses after a reconnect"
)
LIMIT_REPORT_INTERVAL_MS: Final = _group.add(
    "interval between audit entries about a flood", 10_000, "ms", "limit", "keeps the log readable"
)

_group = SettingGroup("Audit log and teams")
TEAMS: Final = _group.add("teams", 1000, "count", "limit", "every node receives all of them")
TEAM_PORTS: Final = _group.add(
    "ports that a team may publish", 1024, "count", "limit", "an eighth of a node's port table"
)
TEAM_FIRST_PORT: Final = _group.add(
    "lowest port that a team may publish",
    1024,
    "port",
    "default",
    "the first unprivileged port; a team's permissions can list other ports",
)
TEAM_LAST_UDP_PORT: Final = _group.add(
    "highest published UDP port of a team", 32_767, "port", "default", "higher ports are the source ports of tasks"
)
TEAM_LOCKED_BYTES: Final = _group.add(
    "ulimits memlock and msgqueue of a team",
    8192 * KIB,
    "bytes",
    "limit",
    "Linux's default memlock",
)
TEAM_PROBE_MS: Final = _group.add(
    "shortest health check interval of a team", 100, "ms", "limit", "the node starts each probe"
)
TEAM_BACKOFF_MS: Final = _group.add(
    "lowest maximum restart backoff of a team", 1000, "ms", "limit", "each restart is a write"
)
TEAM_STOP_MS: Final = _group.add(
    "longest stop_delay, stop_grace_period and progress_deadline of a team",
    3_600_000,
    "ms",
    "limit",
    "a drain or a removal has to wait this long",
)
QUOTA_VOLUME_COPIES: Final = _group.add("copies of volumes under a quota", 2_000, "count", "limit", "bounds the store")
QUOTA_STORED_BYTES: Final = _group.add(
    "objects that a team with a quota stores", 64 * MIB, "bytes", "limit", "every manager keeps them in memory"
)
AUDIT_FILE_BYTES: Final = _group.add("size of an audit file", 2 * MIB, "bytes", "limit", "about 6,000 records")
AUDIT_FILES: Final = _group.add("audit files per category", 8, "count", "limit", "160 MiB for all ten categories")
AUDIT_PRIVILEGES: Final = _group.add("privileges in an audit record", 200, "count", "limit", "the rest are counted")
AUDIT_TEXT_CHARACTERS: Final = _group.add(
    "length of an audit field", 400, "count", "limit", "fields contain names chosen by callers"
)
AUDIT_PAGE_RECORDS: Final = _group.add("audit records per response", 500, "count", "limit", "fits in a message")
AUDIT_DENIALS: Final = _group.add(
    "denials recorded per audit window", 60, "count", "limit", "per caller and method; further denials are only counted"
)
AUDIT_PENDING_DENIALS: Final = _group.add(
    "unreported denials on a node", 256, "count", "limit", "further denials are only logged"
)
AUDIT_WINDOW_MS: Final = _group.add(
    "audit window for rate-limiting denials", 60_000, "ms", "default", "one summary a minute in a flood"
)

_group = SettingGroup("Signing in to the web UI")
WEB_UI_PORT: Final = _group.add("port of the web UI", 2388, "port", "default", "on managers; --ui changes it")
SIGN_IN_CODE_MS: Final = _group.add("lifetime of a sign-in code", 300_000, "ms", "limit", "time to set up a tunnel")
WEB_UI_SESSION_MS: Final = _group.add(
    "lifetime of a session", 86_400_000, "ms", "limit", "a session ends earlier if the user's certificate does"
)
WEB_UI_USER_SESSIONS: Final = _group.add(
    "sessions per user",
    32,
    "count",
    "limit",
    "unused sign-in codes have the same limit; a new session or code replaces the oldest",
)
WEB_UI_SESSIONS: Final = _group.add(
    "sessions and sign-in codes in a cluster", 1024, "count", "limit", "admins may exceed it"
)
SIGN_IN_ATTEMPTS: Final = _group.add(
    "burst of new sign-in codes per user, and of wrong codes per address",
    60,
    "count",
    "limit",
    "after the burst, one per second",
)
WEB_UI_ANONYMOUS_CONNECTIONS: Final = _group.add(
    "connections that are not signed in",
    256,
    "count",
    "limit",
    "the oldest connection from the busiest address is closed",
)
WEB_UI_REQUEST_MS: Final = _group.add(
    "time for a request to the web UI", 30_000, "ms", "limit", "includes the idle time before the request"
)
WEB_UI_REQUEST_BYTES: Final = _group.add(
    "size of a request to the web UI", 32 * KIB, "bytes", "limit", "applies until the connection is signed in"
)
WEB_UI_USER_SOCKETS: Final = _group.add(
    "browser tabs with the web UI per user", 64, "count", "limit", "on each manager"
)
WEB_UI_CERTIFICATE_MS: Final = _group.add(
    "lifetime of the web UI's certificate",
    30 * 86_400_000,
    "ms",
    "default",
    "issued by the cluster's CA, and renewed after half of its lifetime",
)

_group = SettingGroup("Gateway")
GATEWAY_IDLE_MS: Final = _group.add(
    "gateway idle timeout", 60_000, "ms", "default", "the gateway exits after this long without connections"
)
GATEWAY_MEMORY_BYTES: Final = _group.add(
    "memory of the gateway", 512 * MIB, "bytes", "limit", "orchd then kills it, and the next connection starts it again"
)
GATEWAY_UNREAD_BYTES: Final = _group.add(
    "responses that a client has not read", 32 * MIB, "bytes", "limit", "beyond this, it gets no large responses"
)
GATEWAY_STALLED_CONNECTIONS: Final = _group.add(
    "connections with unread output per client", 64, "count", "limit", "beyond this, the newest are closed"
)
DOCKER_TLS_PORT: Final = _group.add("TLS port of the Docker API", 2376, "count", "default", "only with --docker-tls")
GATEWAY_TRUST_CACHE_MS: Final = _group.add(
    "gateway root certificate reload interval", 250, "ms", "default", "new users can connect right after a rotation"
)
GATEWAY_CERTIFICATE_MS: Final = _group.add(
    "gateway certificate lifetime", 3_600_000, "ms", "default", "tolerates clock skew"
)
GATEWAY_CONNECTIONS: Final = _group.add(
    "gateway connections", 2048, "count", "limit", "applies to tasks and remote users"
)
GATEWAY_CLIENT_CONNECTIONS: Final = _group.add(
    "gateway connections per client", 512, "count", "limit", "`docker stats` opens one per container"
)
CLIENT_THREADS: Final = _group.add(
    "threads or short-lived helpers per client or stack on a node", 8, "count", "limit", "further calls wait"
)
HELPER_MEMORY_BYTES: Final = _group.add(
    "memory of the helpers of a team, or of the administrators, on a node",
    2 << 30,
    "bytes",
    "limit",
    "but at most half of the node's memory, which is also the limit for the cluster's helpers",
)
HELPER_STALL_MS: Final = _group.add(
    "time that a helper may transfer data without progress",
    3_600_000,
    "ms",
    "limit",
    "a helper reports nothing while it unpacks a large image or syncs a disk",
)
IMAGE_JOBS: Final = _group.add("image jobs on a node", 64, "count", "limit", "administrators are not limited")
GATEWAY_HANDSHAKES: Final = _group.add(
    "concurrent TLS handshakes", 256, "count", "limit", "each address may use an eighth"
)
GATEWAY_READ_TIMEOUT_MS: Final = _group.add(
    "time to send a handshake, a first request or a JSON body", 10_000, "ms", "limit", "protects against slow clients"
)
GATEWAY_EXECS: Final = _group.add("exec instances", 512, "count", "limit", "beyond this, idle instances are discarded")
GATEWAY_DETACHED_EXECS: Final = _group.add(
    "detached commands tracked", 32, "count", "limit", "further commands run untracked"
)
GATEWAY_KEEPALIVE_MS: Final = _group.add(
    "idle time between requests on a connection", 120_000, "ms", "limit", "Go clients keep idle connections for 90 s"
)
GATEWAY_BODY_BYTES: Final = _group.add(
    "size of a JSON body", 2 * MIB, "bytes", "limit", "fits the largest config in Base64"
)
GATEWAY_HEADER_BYTES: Final = _group.add(
    "size of a URL or header", 32 * KIB, "bytes", "limit", "fits the registry credentials of a build"
)
BUILDX_CALLS: Final = _group.add(
    "calls and sessions of buildx per client", 512, "count", "limit", "four for each image"
)
BUILDX_BUILDS: Final = _group.add("running builds of buildx per client", 8, "count", "limit", "further builds wait")
BUILDX_CONTEXTS: Final = _group.add(
    "named contexts in a build of buildx", 16, "count", "limit", "each context is a separate transfer"
)
BUILDX_MESSAGE_BYTES: Final = _group.add(
    "size of a request of buildx", 128 * KIB, "bytes", "limit", "enough for build arguments and labels"
)
BUILDX_EARLY_BYTES: Final = _group.add(
    "file content that buildx sends out of order", 8 * MIB, "bytes", "limit", "per build"
)
BUILDX_QUEUED_EVENTS: Final = _group.add(
    "progress updates that buildx has not read", 64, "count", "limit", "beyond this, the build waits"
)
BUILDX_SILENCE_MS: Final = _group.add("time for buildx to respond", 120_000, "ms", "limit", "the build then fails")
