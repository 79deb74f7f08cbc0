"""All of orch's defaults and limits, each with its value, unit and rationale.

Code uses these constants instead of literals. ``python proto/orch_proto/defaults_page.py`` generates
``docs/defaults.md`` from the table. Defaults match Swarm's unless the rationale says otherwise.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Literal

Unit = Literal["", "ms", "s", "bytes", "count", "ratio", "prefix length", "port", "ticks", "nano CPUs", "%"]
Kind = Literal["default", "limit"]

MIB: Final = 1024 * 1024
KIB: Final = 1024


@dataclass(frozen=True, slots=True)
class Setting:
    """One row of the table: a default or a limit, with its documented name and rationale."""

    group: str
    name: str
    value: int | float | str
    unit: Unit
    kind: Kind
    reason: str


_ENTRIES: list[Setting] = []


def _integer(group: str, name: str, value: int, unit: Unit, kind: Kind, reason: str) -> int:  # noqa: PLR0917 - a table row
    _ENTRIES.append(Setting(group, name, value, unit, kind, reason))
    return value


def _real(group: str, name: str, value: float, unit: Unit, kind: Kind, reason: str) -> float:  # noqa: PLR0917 - a table row
    _ENTRIES.append(Setting(group, name, value, unit, kind, reason))
    return value


def _text(group: str, name: str, value: str, reason: str) -> str:
    _ENTRIES.append(Setting(group, name, value, "", "default", reason))
    return value


# ---- audit log and quotas --------------------------------------------------------------------------
_G = "Audit log and quotas"
LIMITED_USER_PORTS: Final = _integer(
    _G, "ports that a user with a stack prefix may publish", 1024, "count", "limit", "an eighth of a node's port table"
)
QUOTA_CLAIMS_BYTES: Final = _integer(_G, "volume claims under a quota", 64 * KIB, "bytes", "limit", "on each node")
AUDIT_FILE_BYTES: Final = _integer(_G, "size of an audit file", 2 * MIB, "bytes", "limit", "about 6,000 records")
AUDIT_FILES: Final = _integer(_G, "audit files per category", 8, "count", "limit", "160 MiB for all ten categories")
AUDIT_TEXT_CHARACTERS: Final = _integer(_G, "length of an audit field", 400, "count", "limit", "callers choose names")
AUDIT_PAGE_RECORDS: Final = _integer(_G, "audit records per response", 500, "count", "limit", "fits in a message")
AUDIT_DENIALS: Final = _integer(_G, "denials per window", 60, "count", "limit", "per caller and method; then counted")
AUDIT_WINDOW_MS: Final = _integer(_G, "window for denials", 60_000, "ms", "default", "one summary a minute in a flood")

# ---- services --------------------------------------------------------------------------------------
_G = "Services"
REPLICAS: Final = _integer(_G, "replicas", 1, "count", "default", "as in Swarm")
RESTART_DELAY_MS: Final = _integer(_G, "restart_policy.delay", 5_000, "ms", "default", "Swarm's")
RESTART_MAX_DELAY_MS: Final = _integer(
    _G,
    "maximum restart backoff",
    300_000,
    "ms",
    "default",
    "a crash loop slows to one restart in five minutes (Swarm: constant delay); a delay of 0 s stays 0 for "
    "the first failures",
)
RESTART_BACKOFF_RESET_MS: Final = _integer(
    _G, "restart back-off reset", 600_000, "ms", "default", "a task that ran for ten minutes is not in a crash loop"
)
RESTART_BACKOFF_FREE: Final = _integer(
    _G, "restarts before back-off", 3, "count", "default", "a brief outage must not slow down recovery"
)
RESTART_BACKOFF_BASE_MS: Final = _integer(
    _G,
    "restart back-off base",
    100,
    "ms",
    "default",
    "the backoff starts from this value if the restart delay is shorter",
)
NODE_POLICY: Final = _text(
    _G,
    "node policy",
    "bind:/srv bind:/mnt bind:/data bind:/var/lib/orch/binds bind-ro:/etc/localtime bind-ro:/etc/timezone",
    "data directories and the time zone; any other path may hold the node's programs or secrets",
)
VOLUME_MOUNT_TIMEOUT_MS: Final = _integer(
    _G, "mounting or unmounting a volume", 60_000, "ms", "limit", "a task fails if its file server does not answer"
)
VOLUME_COPY_TIMEOUT_MS: Final = _integer(
    _G, "copying image content to a mounted volume", 600_000, "ms", "limit", "many small files over a slow network"
)
CLOCK_TOLERANCE_MS: Final = _integer(
    _G, "clock tolerance", 2_000, "ms", "default", "the leader corrects timestamps for larger clock steps and offsets"
)
OLD_TASK_WAIT_MS: Final = _integer(
    _G,
    "wait for the old task",
    60_000,
    "ms",
    "default",
    "Swarm's: a replacement stays READY until the old one has stopped",
)
UPDATE_PARALLELISM: Final = _integer(
    _G, "update_config.parallelism", 1, "count", "default", "Swarm's; 0 means all at once"
)
UPDATE_DELAY_MS: Final = _integer(_G, "update_config.delay", 0, "ms", "default", "Swarm's")
UPDATE_MONITOR_MS: Final = _integer(_G, "update_config.monitor", 5_000, "ms", "default", "Swarm's")
UPDATE_MAX_FAILURE_RATIO: Final = _real(_G, "update_config.max_failure_ratio", 0.0, "ratio", "default", "Swarm's")
UPDATE_PROGRESS_DEADLINE_MS: Final = _integer(
    _G, "update progress deadline", 600_000, "ms", "default", "an update never hangs (Swarm: no deadline)"
)
STOP_GRACE_MS: Final = _integer(_G, "stop_grace_period", 10_000, "ms", "default", "Swarm's; then SIGKILL")
STOP_SIGNAL: Final = _text(_G, "stop_signal", "SIGTERM", "Swarm's, unless the image names one")
STOP_DELAY_MS: Final = _integer(
    _G,
    "x-orch.stop_delay",
    2_000,
    "ms",
    "default",
    "the longest wait for connections to drain before the stop signal; usually much shorter",
)
DISCONNECT_GRACE_MS: Final = _integer(
    _G, "x-orch.disconnect_grace", 0, "ms", "default", "Swarm's: replaced when the node is DOWN"
)
SHM_SIZE_BYTES: Final = _integer(_G, "shm_size", 64 * MIB, "bytes", "default", "Docker's")
STORAGE_SIZE_BYTES: Final = _integer(
    _G, "storage_opt.size", 10240 * MIB, "bytes", "default", "one task's writable layer (Docker: unlimited)"
)
BUILD_STEP_BYTES: Final = _integer(
    _G, "writable layer of a build step", 32768 * MIB, "bytes", "limit", "enough for GPU toolkits"
)
STORAGE_MIN_BYTES: Final = _integer(_G, "smallest storage_opt.size", MIB, "bytes", "limit", "room for a file system")
PIDS_LIMIT: Final = _integer(_G, "resources.limits.pids", 4096, "count", "default", "contains a fork bomb")
MIN_NANO_CPUS: Final = _integer(
    _G, "smallest CPU limit or reservation", 1_000_000, "nano CPUs", "limit", "Swarm's: 0.001 CPU"
)
MIN_MEMORY_BYTES: Final = _integer(_G, "smallest memory limit or reservation", 4 * MIB, "bytes", "limit", "Swarm's")
MAX_REPLICAS: Final = _integer(
    _G, "replicas of one service", 10_000, "count", "limit", "one service must not fill the store"
)
NOFILE_SOFT: Final = _integer(_G, "ulimit nofile, soft", 1024, "count", "default", "CIS: a default ulimit is set")
NOFILE_HARD: Final = _integer(
    _G, "ulimit nofile, hard", 524_288, "count", "default", "CIS; lowered to the node's own hard limit"
)

# ---- health checks ---------------------------------------------------------------------------------
_G = "Health checks"
HEALTH_INTERVAL_MS: Final = _integer(_G, "interval", 30_000, "ms", "default", "Docker's")
HEALTH_TIMEOUT_MS: Final = _integer(_G, "timeout", 30_000, "ms", "default", "Docker's")
HEALTH_RETRIES: Final = _integer(_G, "retries", 3, "count", "default", "Docker's")
HEALTH_START_PERIOD_MS: Final = _integer(_G, "start_period", 0, "ms", "default", "Docker's")
HEALTH_START_INTERVAL_MS: Final = _integer(
    _G, "start_interval", 5_000, "ms", "default", "Docker's; used within the start period"
)
HEALTH_OUTPUT_BYTES: Final = _integer(_G, "stored output of a probe", 4096, "bytes", "limit", "Docker's")
HOOK_TIMEOUT_MS: Final = _integer(
    _G, "post_start timeout", 300_000, "ms", "limit", "exposes a hung start; most hooks take a second"
)
HEALTH_MIN_MS: Final = _integer(_G, "smallest interval or timeout", 1, "ms", "limit", "Docker's")

# ---- logs ------------------------------------------------------------------------------------------
_G = "Logs"
LOG_DRIVER: Final = _text(_G, "driver", "json-file", "Docker's")
LOG_MAX_SIZE_BYTES: Final = _integer(
    _G, "max-size", 10 * MIB, "bytes", "default", "rotation is on by default (Docker: off)"
)
LOG_TOTAL_BYTES: Final = _integer(
    _G, "max-size times max-file", 2048 * MIB, "bytes", "limit", "one task's log; max-size is lowered to fit"
)
LOG_FILES_LIMIT: Final = _integer(_G, "largest max-file", 1000, "count", "limit", "each rotation renames every file")
LOG_MAX_FILES: Final = _integer(_G, "max-file", 3, "count", "default", "rotation is on by default")
LOG_LINE_BYTES: Final = _integer(
    _G, "longest record in a log file", 16 * KIB, "bytes", "limit", "Docker's; `orch logs` joins longer lines again"
)
LOG_TAIL_BYTES: Final = _integer(
    _G, "output of --tail per task", 64 * MIB, "bytes", "limit", "the agent holds it in memory; older output is omitted"
)
LOG_BATCH_BYTES: Final = _integer(
    _G, "log batch", MIB, "bytes", "limit", "output is sent in batches of about this size; a line may span several"
)

# ---- names and sizes -------------------------------------------------------------------------------
_G = "Names and sizes"
SERVICE_NAME_LENGTH: Final = _integer(_G, "service name", 63, "count", "limit", "a DNS label")
SECRET_NAME_LENGTH: Final = _integer(_G, "secret or config name", 64, "count", "limit", "Swarm's")
STACK_NAME_LENGTH: Final = _integer(_G, "stack name", 63, "count", "limit", "a DNS label")
SECRET_BYTES: Final = _integer(_G, "secret", 500 * KIB, "bytes", "limit", "Swarm's")
CONFIG_BYTES: Final = _integer(_G, "config", 1000 * KIB, "bytes", "limit", "Swarm's")
TEMPLATE_INSERTED_BYTES: Final = _integer(
    _G, "text that templates insert", 2 * MIB, "bytes", "limit", "per service, secret or config; it is held in memory"
)
NODE_CLAIMS_BYTES: Final = _integer(
    _G, "volume claims of a node", 256 * KIB, "bytes", "limit", "about 6,000; the node fits into one log entry"
)
SERVICE_CLAIMS_BYTES: Final = _integer(
    _G, "volume claims of a service on a node", 64 * KIB, "bytes", "limit", "leaves room for other services"
)
STACK_HISTORY: Final = _integer(_G, "stack versions kept", 10, "count", "limit", "about a week of deploys")
STACK_HISTORY_BYTES: Final = _integer(
    _G, "earlier versions of a stack", 8 * MIB, "bytes", "limit", "the oldest are dropped; at least one is kept"
)
SPEC_BYTES: Final = _integer(_G, "specification of one object", MIB, "bytes", "limit", "every task holds a copy")
STACK_BYTES: Final = _integer(
    _G, "stack with its configs and secrets", 16 * MIB, "bytes", "limit", "a deploy is one transaction"
)
MESSAGE_BYTES: Final = _integer(
    _G, "gRPC message of Raft or assignments", 4 * MIB, "bytes", "limit", "gRPC's default and Swarm's"
)
REQUEST_BYTES: Final = _integer(_G, "gRPC request", 20 * MIB, "bytes", "limit", "the largest stack and its source")
RESPONSE_BYTES: Final = _integer(
    _G, "gRPC response", 128 * MIB, "bytes", "limit", "plans, and responses from all nodes"
)
LIST_PAGE_BYTES: Final = _integer(_G, "page of a list", 3 * MIB, "bytes", "limit", "below gRPC's default limit")
ENTRY_BYTES: Final = _integer(_G, "Raft log entry", 1_572_864, "bytes", "limit", "Swarm's 1.5 MiB")
BATCH_BYTES: Final = _integer(_G, "batch of a split write", MIB, "bytes", "limit", "fits into one log entry")
STATUS_TEXT_LENGTH: Final = _integer(
    _G, "characters in a task's message or error", 16_384, "count", "limit", "the middle of longer text is omitted"
)
TRANSACTION_BYTES: Final = _integer(
    _G, "largest transaction", 80 * MIB, "bytes", "limit", "an update of the largest stack, with what it replaces"
)
TRANSACTION_CHANGES: Final = _integer(_G, "changes in a batch", 200, "count", "limit", "Swarm's")
STACK_FILE_BYTES: Final = _integer(_G, "stack file", 5 * MIB, "bytes", "limit", "far larger than real stack files")
STACK_VALUES: Final = _integer(
    _G, "values in a stack", 500_000, "count", "limit", "after expanding aliases, extends and include; bounds load time"
)
STACK_FILES: Final = _integer(_G, "files in a stack", 1000, "count", "limit", "counts each use by include")
STACK_INCLUDE_DEPTH: Final = _integer(_G, "nested includes", 64, "count", "limit", "far more than real projects use")
FETCH_CHAINS_MAX: Final = _integer(
    _G,
    "cached layers that a node reports",
    4096,
    "count",
    "limit",
    "a 300 KiB request; unreported layers are sent again",
)
IMAGE_GC_HIGH_PERCENT: Final = _integer(
    _G,
    "disk usage that starts image garbage collection",
    85,
    "%",
    "default",
    "as in the kubelet; Swarm never removes images",
)
IMAGE_GC_LOW_PERCENT: Final = _integer(_G, "disk usage that stops it", 80, "%", "default", "as in the kubelet")
WANTED_IMAGES_MAX: Final = _integer(
    _G, "images per garbage collection query", 1000, "count", "limit", "a message of about 300 KiB"
)
RELAY_CHUNK_BYTES: Final = _integer(
    _G, "data frame of a relay", 256 * KIB, "bytes", "limit", "keeps the event loop responsive"
)

# ---- networks --------------------------------------------------------------------------------------
_G = "Networks"
ADDRESS_POOL: Final = _text(_G, "address pool", "10.0.0.0/8", "Swarm's")
SUBNET_PREFIX_LENGTH: Final = _integer(_G, "automatic subnet size", 24, "prefix length", "default", "Swarm's")
SUBNET_PREFIX_LENGTH_IPV6: Final = _integer(
    _G,
    "automatic IPv6 subnet size",
    64,
    "prefix length",
    "default",
    "the standard size (RFC 4291); the pool is the cluster's own /48 of unique local addresses (RFC 4193)",
)
FALLBACK_ADDRESS_POOLS: Final = _text(
    _G,
    "fallback address pools",
    "172.16.0.0/12, 192.168.0.0/16, 198.18.0.0/15",
    "used when routes of the nodes leave no room in the default pool (RFC 1918, RFC 2544)",
)
NODE_ROUTES: Final = _integer(
    _G, "routes that a node reports", 512, "count", "limit", "more are summarized by shorter prefixes"
)
HOSTNAME_BYTES: Final = _integer(_G, "host name of a task", 64, "bytes", "limit", "HOST_NAME_MAX of Linux")
HOSTNAME_TEMPLATE_LENGTH: Final = _integer(
    _G, "characters in a host name template", 1024, "count", "limit", "the leader expands it for every node and task"
)
DYNAMIC_PORT_FIRST: Final = _integer(_G, "first dynamic published port", 30_000, "port", "default", "Swarm's")
DYNAMIC_PORT_LAST: Final = _integer(_G, "last dynamic published port", 32_767, "port", "default", "Swarm's")
VNI_FIRST: Final = _integer(
    _G, "first VXLAN identifier", 4097, "count", "default", "leaves the range of VLAN ids free, as Swarm does"
)
VNI_DOCTOR: Final = _integer(
    _G, "VXLAN identifier for diagnostics", (1 << 24) - 1, "count", "default", "reserved for `orch doctor network`"
)
DATA_PATH_PORT: Final = _integer(_G, "VXLAN port", 4789, "port", "default", "RFC 7348")
ADDRESS_CHECK_INTERVAL_MS: Final = _integer(
    _G, "check for a changed node address", 2_000, "ms", "default", "well within the heartbeat grace"
)
DATA_PATH_PORT_FIRST: Final = _integer(_G, "lowest VXLAN port", 1024, "port", "limit", "Swarm's")
DATA_PATH_PORT_LAST: Final = _integer(_G, "highest VXLAN port", 49_151, "port", "limit", "Swarm's")
DNS_TTL_S: Final = _integer(
    _G, "TTL of task names", 5, "s", "default", "stale addresses must expire quickly (Swarm: 600)"
)
NETWORK_MTU: Final = _integer(_G, "MTU of an overlay", 1450, "bytes", "default", "1500 less VXLAN's 50")
NETWORK_MTU_MIN: Final = _integer(
    _G, "smallest MTU of a network", 576, "bytes", "limit", "every host accepts it (RFC 791)"
)
NETWORK_MTU_MIN_IPV6: Final = _integer(_G, "smallest MTU with IPv6", 1280, "bytes", "limit", "RFC 8200")
NETWORK_MTU_MAX: Final = _integer(_G, "largest MTU of a network", 65_535, "bytes", "limit", "the largest IP packet")

# ---- scheduling ------------------------------------------------------------------------------------
_G = "Scheduling"
FAULTY_NODE_FAILURES: Final = _integer(_G, "task failures that deprioritise a node", 5, "count", "default", "Swarm's")
FAULTY_NODE_WINDOW_MS: Final = _integer(_G, "window of those failures", 300_000, "ms", "default", "Swarm's")
TASK_HISTORY_MAX: Final = _integer(_G, "maximum task history per slot", 1_000, "count", "limit", "bounds the store")
JOB_VOLUME_CLAIMS: Final = _integer(
    _G, "volume claims of a job", 16, "count", "limit", "per node and volume; keeps node objects small"
)
TASK_HISTORY: Final = _integer(_G, "task history per slot", 5, "count", "default", "Swarm's")

# ---- agents and managers ---------------------------------------------------------------------------
_G = "Agents and managers"
HEARTBEAT_PERIOD_MIN_MS: Final = _integer(
    _G, "shortest heartbeat period", 500, "ms", "limit", "with less, a busy host would be marked as down"
)
HEARTBEAT_PERIOD_MAX_MS: Final = _integer(
    _G, "longest heartbeat period", 300_000, "ms", "limit", "detecting a dead node takes three periods"
)
HEARTBEAT_PERIOD_MS: Final = _integer(_G, "heartbeat", 5_000, "ms", "default", "Swarm's")
HEARTBEAT_JITTER_MS: Final = _integer(_G, "heartbeat jitter", 500, "ms", "default", "Swarm's")
HEARTBEAT_GRACE_PERIODS: Final = _integer(_G, "heartbeats missed until DOWN", 3, "count", "default", "Swarm's")
HEARTBEAT_GRACE_PERIODS_UNKNOWN: Final = _integer(
    _G,
    "heartbeats missed after a change of leader",
    6,
    "count",
    "default",
    "Swarm's: nodes need time to find the new leader",
)
ORPHANED_AFTER_MS: Final = _integer(
    _G, "node down until its tasks are ORPHANED", 86_400_000, "ms", "default", "Swarm's"
)
AGENT_BACKOFF_FIRST_MS: Final = _integer(_G, "agent's first back-off", 100, "ms", "default", "Swarm's")
AGENT_BACKOFF_LAST_MS: Final = _integer(_G, "agent's longest back-off", 8_000, "ms", "default", "Swarm's")
CONNECT_TIMEOUT_MS: Final = _integer(
    _G, "connecting to a node", 2_000, "ms", "limit", "covers the TLS handshake with a distant or busy host"
)
SHUTDOWN_LEADER_WAIT_MS: Final = _integer(
    _G, "a stopping node's wait for the leader", 3_000, "ms", "limit", "covers an election; then it proceeds alone"
)
SYSTEMD_CALL_MS: Final = _integer(_G, "wait for systemctl", 25_000, "ms", "limit", "the default timeout of D-Bus calls")
ALONE_AFTER_MS: Final = _integer(
    _G,
    "time disconnected before an agent restarts tasks itself",
    15_000,
    "ms",
    "default",
    "longer than a leader election; a leader that cannot reach the node has marked it DOWN by then",
)
REPLACEMENTS_KEPT: Final = _integer(
    _G,
    "task history per slot on a disconnected agent",
    5,
    "count",
    "default",
    "as on the leader, or max_attempts + 1 if that is larger",
)
STATUS_BATCH_ITEMS: Final = _integer(_G, "task statuses in one batch", 10_000, "count", "limit", "Swarm's")
ASSIGNMENT_BATCH_CHANGES: Final = _integer(_G, "changes in one assignment message", 100, "count", "limit", "Swarm's")
DESCRIPTION_REFRESH_MS: Final = _integer(_G, "node description refresh", 20_000, "ms", "default", "Swarm's")
NODE_CHECK_INTERVAL_MS: Final = _integer(_G, "node health check interval", 2_000, "ms", "default", "cheap when idle")
NODE_PROCESS_SILENT_CHECKS: Final = _integer(
    _G, "unanswered checks that make a node unhealthy", 5, "count", "limit", "longer than a helper process's restart"
)
NODE_PROCESS_CRASHES: Final = _integer(
    _G, "checks with a crash that make a node unhealthy", 5, "count", "limit", "a single crash harms no task"
)
NODE_PROCESS_STABLE_MS: Final = _integer(
    _G, "time after which crashes are forgotten", 15_000, "ms", "default", "three times the longest restart delay"
)
NODE_FREE_STATE_BYTES: Final = _integer(
    _G, "free space needed in the state directory", 64 << 20, "bytes", "limit", "a manager can still record the problem"
)
NODE_FREE_RUN_BYTES: Final = _integer(
    _G, "free space needed in the run directory", 1 << 20, "bytes", "limit", "the records and secrets of a task"
)
NODE_PROBLEMS: Final = _integer(_G, "problems that a node reports", 8, "count", "limit", "pending tasks repeat them")
NODE_TEXT_LENGTH: Final = _integer(
    _G, "characters in a node's name or problem", 253, "count", "limit", "the longest DNS name (RFC 1035)"
)
NODE_FREE_INODES: Final = _integer(_G, "free inodes needed", 100, "count", "limit", "the files of a few tasks")
RPC_TIMEOUT_MS: Final = _integer(_G, "unary call", 10_000, "ms", "default", "allows for a sync on a slow disk")
LEADER_WAIT_MS: Final = _integer(
    _G, "wait for a leader", 5_000, "ms", "default", "longer than an election; then the call fails"
)
MANAGER_PROBE_TIMEOUT_MS: Final = _integer(
    _G, "probe of another manager", 2000, "ms", "limit", "`cluster info` must answer without a quorum"
)
NODE_CALL_TIMEOUT_MS: Final = _integer(_G, "call to a node", 5_000, "ms", "default", "Swarm's dispatcher timeout")
CLIENT_PROBE_INTERVAL_MS: Final = _integer(
    _G, "silence before `orch` probes its manager", 500, "ms", "default", "a probe is one empty read"
)
CLIENT_PROBE_TIMEOUT_MS: Final = _integer(
    _G, "probe of a manager by `orch`", 1_500, "ms", "default", "two missed probes outlast an election"
)
CLIENT_RECONNECT_MS: Final = _integer(
    _G, "time that `orch` spends reconnecting", 30_000, "ms", "default", "enough for a manager to restart"
)
TRANSFER_PROGRESS_MS: Final = _integer(
    _G, "interval of image transfer progress", 250, "ms", "default", "looks continuous on a terminal"
)
DISK_CALL_TIMEOUT_MS: Final = _integer(
    _G, "call that scans a node's disk", 60_000, "ms", "default", "allows for millions of files"
)
WATCH_QUEUE_EVENTS: Final = _integer(
    _G, "events a slow watcher may lag", 10_000, "count", "limit", "then it must restart its watch"
)
RECONCILE_INTERVAL_MS: Final = _integer(
    _G,
    "reconciliation of kernel state",
    30_000,
    "ms",
    "default",
    "drift is repaired within half a minute",
)
MANAGER_PORT: Final = _integer(_G, "manager port", 2377, "port", "default", "Swarm's")
JOIN_PORT_OFFSET: Final = _integer(
    _G,
    "join port, relative to the manager port",
    1,
    "count",
    "default",
    "joining nodes have no certificate yet, and the manager port requires one",
)
NODE_METRICS_PORT: Final = _integer(_G, "metrics of a node", 9323, "port", "default", "Docker's engine port")
MANAGER_METRICS_PORT: Final = _integer(_G, "metrics of a manager", 9324, "port", "default", "next to the node's port")

BACKUP_BYTES: Final = _integer(_G, "largest backup", 2 * 1024 * MIB, "bytes", "limit", "the state is held in memory")

# ---- consensus -------------------------------------------------------------------------------------
_G = "Consensus"
SNAPSHOT_INTERVAL_ENTRIES: Final = _integer(_G, "entries between snapshots", 10_000, "count", "default", "Swarm's")
KEEP_ENTRIES: Final = _integer(
    _G, "entries kept behind a snapshot", 500, "count", "default", "Swarm's, for slow followers"
)
RAFT_HEARTBEAT_MS: Final = _integer(_G, "heartbeat of the leader", 100, "ms", "default", "etcd's")
RAFT_ELECTION_MS: Final = _integer(
    _G,
    "minimum election timeout",
    800,
    "ms",
    "default",
    "randomised up to twice this, which elects a new leader within 2 s",
)
RAFT_CHUNK_BYTES: Final = _integer(_G, "snapshot chunk", MIB, "bytes", "limit", "below gRPC's limit")
RAFT_CHUNK_TIMEOUT_MS: Final = _integer(
    _G, "snapshot chunk timeout", 10_000, "ms", "default", "a slower receiver counts as unreachable"
)
RAFT_QUEUE_MESSAGES: Final = _integer(
    _G, "messages queued for one manager", 4096, "count", "limit", "as in Swarm; the excess is dropped and resent"
)
RAFT_QUEUE_BYTES: Final = _integer(_G, "data queued for one manager", 64 * MIB, "bytes", "limit", "bounds memory")
PROPOSAL_TIMEOUT_MS: Final = _integer(
    _G,
    "proposal",
    10_000,
    "ms",
    "default",
    "a write never hangs (Swarm: no timeout); the error says that the outcome is unknown",
)

# ---- trust -----------------------------------------------------------------------------------------
_G = "Trust"
NODE_CERTIFICATE_LIFETIME_MS: Final = _integer(
    _G, "node certificate lifetime", 7_776_000_000, "ms", "default", "Swarm's: 90 days"
)
NODE_CERTIFICATE_MIN_LIFETIME_MS: Final = _integer(
    _G, "shortest node certificate lifetime", 3_600_000, "ms", "limit", "Swarm's: an hour"
)
ROOT_CERTIFICATE_LIFETIME_MS: Final = _integer(
    _G, "root certificate lifetime", 630_720_000_000, "ms", "default", "Swarm's: 20 years"
)
CERTIFICATE_BACKDATE_MS: Final = _integer(
    _G, "certificate backdating", 3_600_000, "ms", "default", "as in Swarm: tolerates clock skew"
)
RENEWAL_EARLIEST: Final = _real(
    _G, "earliest renewal, as a fraction of the lifetime", 0.5, "ratio", "default", "as in Swarm: leaves time to retry"
)
RENEWAL_LATEST: Final = _real(
    _G,
    "latest renewal, as a fraction of the lifetime",
    0.8,
    "ratio",
    "default",
    "as in Swarm: spreads out renewals",
)
USER_CERTIFICATE_LIFETIME_MS: Final = _integer(
    _G, "user certificate lifetime", 2_592_000_000, "ms", "default", "30 days, because it cannot be revoked"
)
USER_CERTIFICATE_MAX_LIFETIME_MS: Final = _integer(
    _G, "longest user certificate lifetime", 31_622_400_000, "ms", "limit", "a leap year"
)
CONNECTIONS: Final = _integer(_G, "connections to a gRPC port", 8192, "count", "limit", "also holds during a burst")
ANONYMOUS_CONNECTIONS: Final = _integer(
    _G, "unauthenticated connections to a port", 512, "count", "limit", "the busiest addresses lose theirs first"
)
ANONYMOUS_CONNECTIONS_PER_ADDRESS: Final = _integer(
    _G, "unauthenticated connections from one address", 64, "count", "limit", "the oldest are closed"
)
ANONYMOUS_CONNECTION_MS: Final = _integer(
    _G, "lifetime of an unauthenticated connection", 30_000, "ms", "limit", "enough to join or to scrape"
)
CONNECTIONS_PER_CERTIFICATE: Final = _integer(
    _G, "connections of one node or user", 256, "count", "limit", "the oldest are closed"
)
JOIN_CALLS: Final = _integer(
    _G, "open calls on a connection to the joining port", 2, "count", "limit", "a joining node needs one"
)
CALLS_PER_CERTIFICATE: Final = _integer(
    _G, "open calls of one worker or user", 1024, "count", "limit", "each exec or log stream is one"
)
UPLOADS_PER_CERTIFICATE: Final = _integer(
    _G, "requests read at once from a worker or user", 4, "count", "limit", "the others wait"
)
UPLOAD_TIMEOUT_MS: Final = _integer(
    _G, "time to send a request", 120_000, "ms", "limit", "the largest stack at 1.5 Mbit/s"
)
SMALL_REQUEST_BYTES: Final = _integer(
    _G, "request of a worker or joining node", 64 * 1024, "bytes", "limit", "a few certificates"
)
PEER_CALLS_PER_SECOND: Final = _integer(
    _G, "calls of a method per second and peer", 2, "count", "limit", "for users, only denied calls count"
)
PEER_CALL_BURST: Final = _integer(
    _G, "burst of calls of a method per peer", 200, "count", "limit", "many nodes can join from one address"
)
NODE_WRITE_BYTES_PER_SECOND: Final = _integer(
    _G, "writes per second caused by a node", 256 * 1024, "bytes", "limit", "task progress is not counted"
)
NODE_WRITE_BURST_BYTES: Final = _integer(
    _G, "burst of writes caused by a node", 32 * MIB, "bytes", "limit", "all statuses after a reconnect"
)
LIMIT_REPORT_INTERVAL_MS: Final = _integer(
    _G, "interval between audit entries about a flood", 10_000, "ms", "limit", "keeps the log readable"
)

# ---- deploys ---------------------------------------------------------------------------------------
_G = "Deploys"
DEPLOY_TIMEOUT_MS: Final = _integer(_G, "--timeout", 600_000, "ms", "default", "the progress deadline of an update")
DEPLOY_PRUNE_WAIT_MS: Final = _integer(
    _G, "wait for pruned objects", 30_000, "ms", "default", "then their removal continues in the background"
)
DEPLOY_ONE_SHOT_WAIT_MS: Final = _integer(
    _G, "wait for a one-shot task", 30_000, "ms", "default", "for restart condition none, unless a monitor is set"
)
DEPLOY_RESTART_WAIT_MS: Final = _integer(
    _G, "wait for a restart", 10_000, "ms", "default", "with a longer restart delay, the first crash fails a deploy"
)
DEPLOY_STARTUP_WAIT_MS: Final = _integer(
    _G, "wait for a restart during startup", 60_000, "ms", "default", "the same, for a crash while other services start"
)

TABLE: Final[tuple[Setting, ...]] = tuple(_ENTRIES)
