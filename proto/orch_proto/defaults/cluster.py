"""Defaults and limits for scheduling, agents, managers and Raft."""

from typing import Final

from orch_proto.defaults.table import MIB, SettingGroup

_group = SettingGroup("Scheduling")
FAULTY_NODE_FAILURES: Final = _group.add("task failures that deprioritise a node", 5, "count", "default", "as in Swarm")
FAULTY_NODE_WINDOW_MS: Final = _group.add(
    "period in which task failures count against a node", 300_000, "ms", "default", "as in Swarm"
)
TASK_HISTORY_MAX: Final = _group.add("maximum task history per slot", 1_000, "count", "limit", "bounds the store")
TASK_HISTORY: Final = _group.add("task history per slot", 5, "count", "default", "as in Swarm")

_group = SettingGroup("Agents and managers")
HEARTBEAT_PERIOD_MIN_MS: Final = _group.add(
    "shortest heartbeat period", 500, "ms", "limit", "a shorter period would mark busy hosts as down"
)
HEARTBEAT_PERIOD_MAX_MS: Final = _group.add(
    "longest heartbeat period", 300_000, "ms", "limit", "detecting a dead node takes three periods"
)
FOUND_VOLUME_COPIES: Final = _group.add(
    "volumes found on a node's disk that the leader records",
    10_000,
    "count",
    "limit",
    "a compromised node must not fill the store; volumes that tasks mount have no limit",
)
HEARTBEAT_PERIOD_MS: Final = _group.add("heartbeat period of a node", 5_000, "ms", "default", "as in Swarm")
HEARTBEATS_PER_SECOND: Final = _group.add(
    "heartbeats of all nodes per second", 60, "count", "limit", "above 300 nodes, the heartbeat period grows"
)
HEARTBEAT_JITTER_MS: Final = _group.add("heartbeat jitter", 500, "ms", "default", "as in Swarm")
HEARTBEAT_GRACE_PERIODS: Final = _group.add(
    "missed heartbeats before a node is DOWN", 3, "count", "default", "as in Swarm"
)
DAEMON_RESTART_GRACE_MS: Final = _group.add(
    "wait for a node whose `orchd` was stopped",
    120_000,
    "ms",
    "default",
    "the node's tasks keep running meanwhile, as during an upgrade",
)
RESTORED_NODE_GRACE_MS: Final = _group.add(
    "wait for a node after the cluster is restored",
    600_000,
    "ms",
    "default",
    "time to rejoin the node before its tasks are replaced",
)
IMAGE_COPIES_CHECK_MS: Final = _group.add(
    "interval between checks that a built image is on two nodes",
    600_000,
    "ms",
    "default",
    "the check also runs when one of these nodes goes down",
)
IMAGE_PLATFORMS: Final = _group.add(
    "platforms of an image", 64, "count", "limit", "each task stores them; an image with more may go to any node"
)
IMAGE_PLATFORMS_WAIT_MS: Final = _group.add(
    "timeout for looking up an image's platforms by digest",
    5_000,
    "ms",
    "limit",
    "applies once to asking the nodes, and again to asking the registry",
)
IMAGE_COPY_RETRY_MS: Final = _group.add(
    "retry delay for copying a built image to a second node",
    60_000,
    "ms",
    "default",
    "each attempt may transfer the whole image",
)
HEARTBEAT_GRACE_PERIODS_UNKNOWN: Final = _group.add(
    "missed heartbeats before a node is DOWN, after a change of leader",
    6,
    "count",
    "default",
    "as in Swarm: nodes need time to find the new leader",
)
ORPHANED_AFTER_MS: Final = _group.add(
    "time that a node is down before its tasks are ORPHANED", 86_400_000, "ms", "default", "as in Swarm"
)
RECONCILE_RETRY_MS: Final = _group.add(
    "first retry after a reconcile error", 1_000, "ms", "default", "doubles each time"
)
RECONCILE_RETRY_MAX_MS: Final = _group.add(
    "longest retry delay after a reconcile error", 256_000, "ms", "limit", "about 4 minutes"
)
EVENT_HISTORY: Final = _group.add("Docker events that a node keeps", 1024, "count", "limit", "Docker keeps 256")
EVENT_STORE_BYTES: Final = _group.add("stored events per manager", 64 * 2**20, "bytes", "limit", "about 100,000 events")
EVENT_AGE_MS: Final = _group.add("age of stored events", 30 * 86_400_000, "ms", "limit", "30 days")
EVENT_BACKLOG: Final = _group.add("events in memory while the disk is full", 10_000, "count", "limit", "about 4 MiB")
EVENT_COPY_WAIT_MS: Final = _group.add(
    "wait for events from other managers", 30_000, "ms", "limit", "after that, the list of events shows a gap"
)
EVENT_OUTPUT_LINES: Final = _group.add(
    "lines of a failed task's output that its event keeps", 50, "count", "limit", "enough for a traceback"
)
EVENT_OUTPUT_BYTES: Final = _group.add(
    "size of a failed task's output in its event",
    4096,
    "bytes",
    "limit",
    "the output is replicated through the datastore's log",
)
EVENT_LABELS_BYTES: Final = _group.add("labels in an event", 16 * 1024, "bytes", "limit", "the longest are left out")
AGENT_BACKOFF_FIRST_MS: Final = _group.add("agent's first reconnection backoff", 100, "ms", "default", "as in Swarm")
AGENT_BACKOFF_LAST_MS: Final = _group.add("agent's longest reconnection backoff", 8_000, "ms", "default", "as in Swarm")
RECONNECT_SPREAD_MS: Final = _group.add(
    "jitter of agents' reconnections, per node in the cluster",
    4,
    "ms",
    "default",
    "the time that the leader needs for one handshake and a new session",
)
AGENT_CONNECT_WAIT_MS: Final = _group.add(
    "agent's timeout for connecting to a manager",
    3_000,
    "ms",
    "limit",
    "a partitioned manager neither accepts nor refuses the connection",
)
SESSION_KEEPALIVE_MS: Final = _group.add(
    "silence before gRPC pings an agent or its manager", 60_000, "ms", "default", "heartbeats make pings unnecessary"
)
CONNECT_TIMEOUT_MS: Final = _group.add(
    "timeout for connecting to a node", 2_000, "ms", "limit", "covers the TLS handshake with a distant or busy host"
)
SHUTDOWN_LEADER_WAIT_MS: Final = _group.add(
    "time that a stopping node waits for the leader",
    3_000,
    "ms",
    "limit",
    "allows for an election; then the node proceeds without a leader",
)
SHUTDOWN_SNAPSHOTS_MS: Final = _group.add(
    "time that a stopping node waits for its last volume snapshots to reach standbys",
    120_000,
    "ms",
    "limit",
    "the snapshots contain the writes of only one period, and a shutdown must end even if they do not arrive",
)
SYSTEMD_CALL_MS: Final = _group.add("wait for systemctl", 25_000, "ms", "limit", "the default timeout of D-Bus calls")
ALONE_AFTER_MS: Final = _group.add(
    "time disconnected before an agent restarts tasks itself",
    15_000,
    "ms",
    "default",
    "longer than a leader election; a cut-off node of a cluster of up to 300 is DOWN by then",
)
REPLACEMENTS_KEPT: Final = _group.add(
    "task history per slot on a disconnected agent",
    5,
    "count",
    "default",
    "as on the leader, or max_attempts + 1 if that is larger",
)
STATUS_BATCH_ITEMS: Final = _group.add("task statuses in one batch", 10_000, "count", "limit", "as in Swarm")
ASSIGNMENT_BATCH_CHANGES: Final = _group.add("changes in one assignment message", 100, "count", "limit", "as in Swarm")
DESCRIPTION_REFRESH_MS: Final = _group.add("node description refresh", 20_000, "ms", "default", "as in Swarm")
NODE_CHECK_INTERVAL_MS: Final = _group.add("node health check interval", 2_000, "ms", "default", "cheap when idle")
STALLED_STREAM_MS: Final = _group.add(
    "timeout for a stalled file copy or forwarded connection",
    300_000,
    "ms",
    "limit",
    "a busy application may stop reading for a while",
)
NODE_DEVICES: Final = _group.add("CDI device names on a node", 512, "count", "limit", "8 GPUs in 7 slices have 113")
DEVICE_HOOK_TIMEOUT_MS: Final = _group.add(
    "timeout for a hook of a CDI device", 10_000, "ms", "default", "NVIDIA's hooks take under a second"
)
NODE_PROCESS_SILENT_CHECKS: Final = _group.add(
    "unanswered checks of a helper process that make its node unhealthy",
    5,
    "count",
    "limit",
    "a helper process restarts in less time",
)
NODE_PROCESS_CRASHES: Final = _group.add(
    "crashes of a helper process that make its node unhealthy",
    5,
    "count",
    "limit",
    "a single crash harms no task; each check counts at most one",
)
NODE_PROCESS_STABLE_MS: Final = _group.add(
    "time after which a helper process's crashes are forgotten",
    15_000,
    "ms",
    "default",
    "three times the longest restart delay",
)
NODE_FREE_STATE_BYTES: Final = _group.add(
    "free space needed in the state directory", 64 << 20, "bytes", "limit", "a manager can still record the problem"
)
NODE_FREE_RUN_BYTES: Final = _group.add(
    "free space needed in the run directory", 1 << 20, "bytes", "limit", "enough for the records and secrets of a task"
)
NODE_PROBLEMS: Final = _group.add(
    "problems that a node reports", 8, "count", "limit", "they are copied into the status of pending tasks"
)
NODE_TEXT_LENGTH: Final = _group.add(
    "characters in a node's name or problem", 253, "count", "limit", "the longest DNS name (RFC 1035)"
)
NODE_FREE_INODES: Final = _group.add(
    "free inodes that a node needs", 100, "count", "limit", "enough for the files of a few tasks"
)
PRESSURE_PERCENT: Final = _group.add(
    "usage of a disk or of memory that counts as pressure", 90, "%", "default", "unused images are removed before that"
)
PRESSURE_MS: Final = _group.add(
    "duration of high usage before disk or memory pressure is reported",
    30_000,
    "ms",
    "default",
    "a short peak should not alert anyone",
)
PRESSURE_END_PERCENT: Final = _group.add(
    "usage below which disk or memory pressure ends", 87, "%", "default", "avoids flapping"
)
PRESSURE_END_MS: Final = _group.add(
    "duration of low usage before disk or memory pressure ends",
    10_000,
    "ms",
    "default",
    "the status should reflect a fix quickly",
)
PRESSURE_CONSUMERS: Final = _group.add(
    "largest consumers named in a report of disk or memory pressure", 4, "count", "limit", "they fit in a line"
)
PRESSURE_FILES: Final = _group.add(
    "files examined to find the largest consumers of a disk", 500_000, "count", "limit", "a few seconds of CPU time"
)
RPC_TIMEOUT_MS: Final = _group.add(
    "timeout for a unary gRPC call", 10_000, "ms", "default", "allows for a sync on a slow disk"
)
AGENT_ATTACH_WAIT_MS: Final = _group.add(
    "wait for nodes to reconnect after an election",
    15_000,
    "ms",
    "default",
    "an agent needs 12.5 s to leave a frozen leader",
)
LEADER_WAIT_MS: Final = _group.add(
    "wait for a leader", 5_000, "ms", "default", "longer than an election; then the call fails"
)
MANAGER_PROBE_TIMEOUT_MS: Final = _group.add(
    "timeout for probing another manager", 2000, "ms", "limit", "`cluster info` must work without a quorum"
)
NODE_CALL_TIMEOUT_MS: Final = _group.add(
    "timeout for a call to a node", 5_000, "ms", "default", "Swarm's dispatcher timeout"
)
NODE_STREAM_WAIT_MS: Final = _group.add(
    "wait for a busy node to open a stream", 30_000, "ms", "limit", "the wait for a dead node ends with its session"
)
USAGE_FINE_STEP_MS: Final = _group.add(
    "resolution of recent resource usage", 10_000, "ms", "default", "how often a node samples"
)
USAGE_FINE_KEPT_MS: Final = _group.add(
    "retention of recent resource usage", 3_600_000, "ms", "limit", "4 kB for each task"
)
USAGE_COARSE_STEP_MS: Final = _group.add(
    "resolution of older resource usage", 300_000, "ms", "default", "also how often a node saves its history"
)
USAGE_COARSE_KEPT_MS: Final = _group.add(
    "retention of older resource usage", 86_400_000, "ms", "limit", "covers last night"
)
USAGE_HOURLY_STEP_MS: Final = _group.add(
    "resolution of the oldest resource usage", 3_600_000, "ms", "default", "2 kB for each task"
)
USAGE_HOURLY_KEPT_MS: Final = _group.add(
    "retention of the oldest resource usage", 7 * 86_400_000, "ms", "limit", "as long as a node keeps logs"
)
USAGE_FINISHED_SERIES: Final = _group.add(
    "finished tasks and services in a node's history of usage", 500, "count", "limit", "at most 7 MB"
)
USAGE_STEPS: Final = _group.add(
    "data points in a query for resource usage", 360, "count", "limit", "an hour at full resolution"
)
MIGRATION_TIMEOUT_MS: Final = _group.add(
    "timeout for `orch cluster migrate`", 600_000, "ms", "limit", "covers all of its steps"
)
MIGRATION_STEP_TIMEOUT_MS: Final = _group.add(
    "timeout for one step of `orch cluster migrate`",
    60_000,
    "ms",
    "limit",
    "a manager may have to write the whole state",
)
CLIENT_PROBE_INTERVAL_MS: Final = _group.add(
    "silence before `orch` probes its manager", 500, "ms", "default", "a probe is one empty read"
)
CLIENT_PROBE_TIMEOUT_MS: Final = _group.add(
    "timeout when `orch` probes its manager", 1_500, "ms", "default", "two missed probes outlast an election"
)
CLIENT_RECONNECT_MS: Final = _group.add(
    "time that `orch` spends reconnecting", 30_000, "ms", "default", "enough for a manager to restart"
)
TRANSFER_PROGRESS_MS: Final = _group.add(
    "interval between progress reports of an image transfer", 250, "ms", "default", "looks continuous on a terminal"
)
DISK_CALL_TIMEOUT_MS: Final = _group.add(
    "timeout for a call that scans a node's disk", 60_000, "ms", "default", "allows for millions of files"
)
WATCH_QUEUE_EVENTS: Final = _group.add(
    "events queued for a slow watcher", 10_000, "count", "limit", "beyond this, the watcher must restart its watch"
)
RECONCILE_INTERVAL_MS: Final = _group.add(
    "interval between reconciliations of kernel state",
    30_000,
    "ms",
    "default",
    "drift is repaired within half a minute",
)
MANAGER_PORT: Final = _group.add("manager port", 2377, "port", "default", "as in Swarm")
JOIN_PORT_OFFSET: Final = _group.add(
    "join port, relative to the manager port",
    1,
    "count",
    "default",
    "joining nodes have no certificate yet, and the manager port requires one",
)
NODE_METRICS_PORT: Final = _group.add("metrics port of a node", 9323, "port", "default", "as in Docker Engine")
MANAGER_METRICS_PORT: Final = _group.add(
    "metrics port of a manager", 9324, "port", "default", "next to the node's metrics port"
)

BACKUP_TARGET_ANSWER_MS: Final = _group.add(
    "timeout for a backup target's first response",
    20_000,
    "ms",
    "limit",
    "restic itself would try for up to 15 minutes",
)
BACKUP_TARGET_STALL_MS: Final = _group.add(
    "time that restic may run without progress",
    600_000,
    "ms",
    "limit",
    "newer versions of restic retry a stuck request after five minutes",
)
BACKUP_LOCK_WAIT_MS: Final = _group.add(
    "wait before another node's lock on a backup repository is removed",
    60_000,
    "ms",
    "default",
    "a disconnected node has stopped its restic process by then",
)
BACKUP_BYTES: Final = _group.add("largest backup", 2 * 1024 * MIB, "bytes", "limit", "the state is held in memory")

_group = SettingGroup("Consensus")
SNAPSHOT_INTERVAL_BYTES: Final = _group.add(
    "size of the Raft log between snapshots",
    16 * MIB,
    "bytes",
    "default",
    "a restart replays the starts of at most 25,000 tasks",
)
SNAPSHOT_INTERVAL_ENTRIES: Final = _group.add(
    "Raft log entries between snapshots", 10_000, "count", "default", "as in Swarm"
)
KEEP_ENTRIES: Final = _group.add(
    "Raft log entries kept from before a snapshot", 500, "count", "default", "as in Swarm, for slow followers"
)
RAFT_HEARTBEAT_MS: Final = _group.add("heartbeat period of the Raft leader", 100, "ms", "default", "as in etcd")
RAFT_ELECTION_MS: Final = _group.add(
    "minimum election timeout",
    800,
    "ms",
    "default",
    "randomised up to twice this, which elects a new leader within 2 s",
)
RAFT_CHUNK_BYTES: Final = _group.add("size of a Raft snapshot chunk", MIB, "bytes", "limit", "below gRPC's limit")
RAFT_CHUNK_TIMEOUT_MS: Final = _group.add(
    "timeout for sending a Raft snapshot chunk", 10_000, "ms", "default", "a slower manager counts as unreachable"
)
RAFT_QUEUE_MESSAGES: Final = _group.add(
    "messages queued for one manager", 4096, "count", "limit", "as in Swarm; the excess is dropped and resent"
)
RAFT_QUEUE_BYTES: Final = _group.add("data queued for one manager", 64 * MIB, "bytes", "limit", "bounds memory")
ETCD_PORT: Final = _group.add("etcd's client port", 2379, "port", "default", "as in etcd")
ETCD_LEASE_MS: Final = _group.add(
    "lease of a manager in etcd", 4000, "ms", "default", "outlasts an election in etcd, which takes up to 2 s"
)
ETCD_ENDPOINTS: Final = _group.add("endpoints of etcd", 9, "count", "limit", "etcd recommends at most 7 members")
PROPOSAL_TIMEOUT_MS: Final = _group.add(
    "timeout for committing a write",
    10_000,
    "ms",
    "default",
    "a write never hangs (Swarm: no timeout); the error says that the outcome is unknown",
)
DATASTORE_SPACE_WARNING_PERCENT: Final = _group.add(
    "percentage of etcd's quota that causes a warning", 80, "count", "default", "a full etcd refuses all changes"
)
DATASTORE_SLOW_MS: Final = _group.add(
    "latency at which a read from etcd counts as slow", 100, "ms", "default", "etcd's own threshold for a slow request"
)
DATASTORE_CERTIFICATE_WARNING_MS: Final = _group.add(
    "warning before etcd's client certificate expires", 864_000_000, "ms", "default", "time to issue a new one"
)

_group = SettingGroup("Notifications")
NOTIFY_ANNOUNCE_MS: Final = _group.add(
    "how long a problem lasts before it is announced", 40_000, "ms", "default", "a dead node is reported in a minute"
)
NOTIFY_RUN_TROUBLE_MS: Final = _group.add(
    "shortest time for which a job's failed or missed run counts as a problem",
    120_000,
    "ms",
    "default",
    "long enough to be announced even after a change of leader",
)
NOTIFY_CLEAR_MS: Final = _group.add(
    "how long a problem must be absent before it is cleared",
    60_000,
    "ms",
    "default",
    "a short recovery is not reported",
)
NOTIFY_GATHER_MS: Final = _group.add(
    "how much earlier a problem may be announced or cleared to share a message with another",
    30_000,
    "ms",
    "default",
    "nodes that fail together are detected one after another",
)
NOTIFY_STRAGGLER_MS: Final = _group.add(
    "wait for related problems to clear, so that one message reports them all",
    300_000,
    "ms",
    "default",
    "tasks recover later than their node",
)
NOTIFY_FLAPPING_COUNT: Final = _group.add(
    "announcements of a problem that count as flapping", 3, "count", "default", "two may be a coincidence"
)
NOTIFY_FLAPPING_WINDOW_MS: Final = _group.add(
    "period in which announcements count towards flapping",
    3_600_000,
    "ms",
    "default",
    "a daily problem is reported daily",
)
NOTIFY_FLAPPING_CLEAR_MS: Final = _group.add(
    "how long a flapping problem must be absent before it is cleared",
    900_000,
    "ms",
    "default",
    "limits the number of messages",
)
NOTIFY_ANSWER_TIMEOUT_MS: Final = _group.add(
    "timeout for a webhook's response", 15_000, "ms", "limit", "most webhooks respond within a second"
)
NOTIFY_SEND_TIMEOUT_MS: Final = _group.add(
    "timeout for one attempt to deliver a message",
    90_000,
    "ms",
    "limit",
    "the sending process starts slowly on an overloaded host",
)
NOTIFY_RETRY_MS: Final = _group.add(
    "how long the delivery of a message is retried", 3_600_000, "ms", "limit", "outlasts most outages"
)
NOTIFY_RETRY_DELAY_MS: Final = _group.add(
    "longest delay between attempts to deliver a message",
    120_000,
    "ms",
    "default",
    "the delay starts at 5 s and doubles",
)
NOTIFY_OUTBOX_MESSAGES: Final = _group.add("undelivered messages", 50, "count", "limit", "the oldest are dropped")
NOTIFY_RECEIVERS: Final = _group.add(
    "receivers of notifications", 16, "count", "limit", "sending to each receiver takes a process"
)
NOTIFY_HEARTBEAT_MS: Final = _group.add(
    "interval between requests to a heartbeat URL",
    60_000,
    "ms",
    "default",
    "the shortest period that most monitoring services support",
)

_group = SettingGroup("Schedules and retention of backups")
BACKUP_KEEP_LAST: Final = _group.add(
    "newest backups kept", 5, "count", "default", "a manual backup does not displace the previous backup"
)
BACKUP_KEEP_HOURLY: Final = _group.add("hourly backups kept", 24, "count", "default", "a day")
BACKUP_KEEP_DAILY: Final = _group.add("daily backups kept", 7, "count", "default", "a week")
BACKUP_KEEP_WEEKLY: Final = _group.add("weekly backups kept", 4, "count", "default", "a month")
BACKUP_KEEP_MONTHLY: Final = _group.add("monthly backups kept", 6, "count", "default", "half a year")
BACKUP_MIN_AGE_MS: Final = _group.add(
    "age before which no backup is forgotten", 7 * 86_400_000, "ms", "default", "time to notice a leaked key"
)
BACKUP_PRUNE_MS: Final = _group.add(
    "time between two prunes of a repository", 86_400_000, "ms", "limit", "each prune rewrites data"
)
BACKUP_DELAY_MS: Final = _group.add(
    "delay before a new volume or a change to the cluster's state is backed up",
    15_000,
    "ms",
    "default",
    "lets a deploy finish first",
)
BACKUP_STATE_INTERVAL_MS: Final = _group.add(
    "shortest time between two backups of the cluster's state",
    60_000,
    "ms",
    "limit",
    "each backup reads the whole state",
)
BACKUP_RETRY_MS: Final = _group.add(
    "first retry of a failed backup", 60_000, "ms", "default", "then after 5, 25 and 125 minutes, and so on"
)
BACKUP_FUTURE_MS: Final = _group.add(
    "how far in the future a backup may be dated and still be chosen for a restore",
    3_600_000,
    "ms",
    "limit",
    "a later date must come from a wrong clock",
)
BACKUPS_AT_ONCE: Final = _group.add(
    "backups of volumes that run at once", 4, "count", "limit", "they share the target's bandwidth"
)
BACKUPS_PER_NODE: Final = _group.add(
    "backups of volumes that run at once on a node", 2, "count", "limit", "one slow backup holds up no other"
)
BACKUP_PERMIT_MS: Final = _group.add(
    "longest time that one backup delays those of other volumes or of the cluster's state",
    600_000,
    "ms",
    "limit",
    "after that, the backups run concurrently",
)
BACKUP_STALL_MS: Final = _group.add(
    "time that a step of a backup may run without progress",
    3_600_000,
    "ms",
    "limit",
    "listing millions of files reports no progress",
)
BACKUP_SILENCE_MS: Final = _group.add(
    "time without writes after which another cluster that used a backup target counts as gone",
    5_400_000,
    "ms",
    "limit",
    "a running cluster backs up its state hourly",
)
BACKUP_GROUP_VOLUMES: Final = _group.add(
    "volumes that are backed up together", 100, "count", "limit", "each volume's backup lists all volumes of the group"
)
BACKUP_COMMANDS: Final = _group.add(
    "backup commands in progress", 16, "count", "limit", "a command keeps running after its client disconnects"
)
PARALLEL_RESTORES: Final = _group.add(
    "volume groups that a cluster restore fetches at once", 4, "count", "limit", "each restic needs about 100 MB"
)
BACKUP_KEY_LENGTH: Final = _group.add(
    "minimum length of a recovery key that you choose",
    16,
    "count",
    "limit",
    "the recovery key protects the key of the root CA",
)

_group = SettingGroup("Standbys")
STANDBY_RETRY_MS: Final = _group.add(
    "first retry of a failed snapshot", 10_000, "ms", "default", "the delay doubles, up to the volume's snapshot period"
)
STANDBY_REPLACE_MS: Final = _group.add(
    "how long a standby may keep failing before it is replaced",
    300_000,
    "ms",
    "default",
    "a reboot must not cost a full copy",
)
STANDBY_SENDS_PER_NODE: Final = _group.add(
    "snapshots that a node sends to one other node at once",
    2,
    "count",
    "limit",
    "across all nodes, it sends up to 3 and receives up to 4; initial full copies are counted separately",
)
STANDBY_SENDS: Final = _group.add(
    "snapshots that the leader relays at once",
    8,
    "count",
    "limit",
    "initial full copies take longer, and have a separate limit of the same size",
)
SNAPSHOT_DELETION_MS: Final = _group.add(
    "timeout for deleting a volume's old snapshots on a node",
    30_000,
    "ms",
    "limit",
    "the next snapshot waits for the deletion",
)

_group = SettingGroup("Automatic failover")
LEASE_MS: Final = _group.add(
    "duration of a volume's lease",
    24_000,
    "ms",
    "default",
    "twice the time that a node needs to find the successor of a silent leader; also the shortest lease",
)
LEASE_MAX_MS: Final = _group.add(
    "longest lease of a volume", 600_000, "ms", "limit", "the margin covers its clock drift"
)
LEASE_MARGIN_MS: Final = _group.add(
    "wait between the end of a lease and a failover",
    3_000,
    "ms",
    "default",
    "allows for clock drift and for packets in flight",
)
LEASE_RENEWALS: Final = _group.add(
    "renewals during one lease", 12, "count", "default", "independent of the heartbeat period"
)
POOL_HANG_MS: Final = _group.add(
    "time for a write after which a btrfs pool counts as failed",
    60_000,
    "ms",
    "limit",
    "a slow disk is no reason to fail over",
)
LEASE_PAUSE_WAIT_MS: Final = _group.add(
    "wait for the fencing of tasks to be turned off",
    10_000,
    "ms",
    "limit",
    "applies before `orchd` restarts or the managers migrate to another datastore",
)
FAILOVER_MANAGERS: Final = _group.add(
    "managers that failover needs", 3, "count", "limit", "with fewer, losing one manager loses the quorum"
)
FAILOVER_LOSS_MARGIN_MS: Final = _group.add(
    "smallest amount by which max_loss must exceed the standby period",
    120_000,
    "ms",
    "limit",
    "covers a hanging disk, the default lease and a transfer",
)
