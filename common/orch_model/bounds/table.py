"""The limit of every string, list, map and number in a request, by message and field.

Booleans, enums and single messages need no entry. A test fails for any other field that has none. Rules that involve
syntax or several fields belong to admission.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from orch_model.bounds.kinds import Bound, Data, Many, Number, Text, as_cpus, as_duration, as_size
from orch_proto import defaults
from orch_proto.defaults import KIB, MIB
from orch_support.units import MAX_INT64, MAX_UINT32

WORD: Final = Text(128)  # IDs, keywords and addresses
NAME: Final = Text(255)
REFERENCE: Final = Text(1024)  # to an object or an image
PATH: Final = Text(4096)  # PATH_MAX
PRIVILEGE: Final = Text(4096 + 16)  # a kind and a path
PEM: Final = Data(defaults.SMALL_REQUEST_BYTES)
LABELS: Final = Many(defaults.LIST_ENTRIES, Data(defaults.SPEC_BYTES), PATH)
OPTIONS: Final = Many(256, Text(16 * KIB), NAME)
VALUES: Final = Many(defaults.LIST_ENTRIES, Text(defaults.SPEC_BYTES))  # arguments and environment variables

COUNT: Final = Number(0, 10**12)
#: Leaves room to count on in an unsigned field.
SERIAL: Final = Number(0, MAX_INT64)
UINT32: Final = Number(0, MAX_UINT32)
UINT64: Final = Number(0, 2**64 - 1)
DURATION: Final = Number(0, defaults.DURATION_MAX_MS, as_duration)
TIME: Final = Number(-(10**14), 10**14)  # Unix milliseconds, within 3,000 years
SIZE: Final = Number(0, defaults.SIZE_MAX_BYTES, as_size)
PORT: Final = Number(0, 65_535)
CELLS: Final = Number(0, 65_535)  # of a terminal
SIGNAL: Final = Number(0, 64)
FILE_MODE: Final = Number(0, 0o7777, lambda mode: f"0{int(mode):o}")
RATIO: Final = Number(0, 1)
REPLICAS: Final = Number(0, defaults.MAX_REPLICAS)
CPUS: Final = Number(defaults.MIN_NANO_CPUS, 10**15, as_cpus, (0,))
MEMORY: Final = Number(defaults.MIN_MEMORY_BYTES, defaults.SIZE_MAX_BYTES, as_size, (0,))
PIDS: Final = Number(0, 1 << 22)  # PID_MAX_LIMIT
IO_WEIGHT: Final = Number(10, 1000, special=(0,))
ULIMIT: Final = Number(-1, MAX_INT64)
REMAINDER: Final = Number(0, 999_999)
HEALTH_PERIOD: Final = Number(defaults.HEALTH_MIN_MS, defaults.DURATION_MAX_MS, as_duration, (0,))

# A node quotes what it finds in images, containers and registries. Refusing that would let a user end the node's
# session, so these limits are only those of a message.
QUOTED: Final = Data(defaults.REQUEST_BYTES)
MEASURED: Final = Number(-MAX_INT64 - 1, MAX_INT64)
FOUND: Final = Many(defaults.REQUEST_VALUES)
QUOTED_LIST: Final = Many(defaults.REQUEST_VALUES, QUOTED)
QUOTED_MAP: Final = Many(defaults.REQUEST_VALUES, QUOTED, QUOTED)
STATUS_TEXT: Final = Data(defaults.BATCH_BYTES)


def _fields(bound: Bound, names: str) -> dict[str, Bound]:
    return dict.fromkeys(names.split(), bound)


_Table = Mapping[str, Mapping[str, Bound]]

_SERVICES: Final[_Table] = {
    "Annotations": {"name": NAME, "labels": LABELS},
    "ServiceSpec": {"depends_on": Many(1000), "pre_start": Many(64), "idle_after_ms": DURATION},
    "CanaryConfig": {"replicas": REPLICAS, "traffic": RATIO},
    "Dependency": {"service": NAME},
    "ReplicatedMode": {"replicas": REPLICAS},
    "ReplicatedJobMode": _fields(REPLICAS, "max_concurrent total_completions"),
    "AutoscaleConfig": {
        **_fields(REPLICAS, "min_replicas max_replicas"),
        **_fields(RATIO, "cpu_target memory_target"),
        "metric_query": PATH,
        "metric_target": COUNT,
    },
    "ScheduleConfig": _fields(NAME, "cron time_zone overlap"),
    "UpdateConfig": {
        "parallelism": COUNT,
        **_fields(DURATION, "delay_ms monitor_ms"),
        "max_failure_ratio": RATIO,
        "progress_deadline_ms": DURATION._replace(least=1),
        "delay_remainder_ns": REMAINDER,
    },
    "EndpointSpec": {
        "ports": Many(defaults.SERVICE_PORTS),
        "proxy_protocol": Number(0, 2),
        "routes": Many(defaults.SERVICE_ROUTES),
    },
    "Route": {**_fields(NAME, "host path redirect certificate"), "port": PORT, "certificate_id": WORD},
    "PortConfig": {
        **_fields(NAME, "name app_protocol"),
        **_fields(PORT, "target_port published_port range_first range_last"),
        "host_ip": WORD,
    },
    "TaskSpec": {
        "grants": Many(1024, PRIVILEGE),
        "networks": Many(32),  # as many as the network process connects a task to
        "force_update": SERIAL,
        "disconnect_grace_ms": DURATION,
    },
    "StandaloneConfig": {
        "stop_grace_ms": DURATION,
        "stop_signal": SIGNAL,
        **_fields(CELLS, "rows columns"),
        "like_service_id": WORD,
        "exposed_ports": Many(defaults.LIST_ENTRIES, WORD),
        "volumes_from": Many(64, REFERENCE),
        "spellings": Many(512, Text(16 * KIB), PATH),
    },
    "RestartPolicy": {
        **_fields(DURATION, "delay_ms window_ms max_delay_ms"),
        "max_attempts": COUNT,
        "delay_remainder_ns": REMAINDER,
    },
    "Placement": {
        "constraints": Many(256, REFERENCE),
        "preferences": Many(16),
        "max_replicas_per_node": COUNT,
        "platforms": Many(256),
        "image_architecture": NAME,
    },
    "PlacementPreference": {"spread_descriptor": REFERENCE},
    "Platform": _fields(Data(KIB), "os architecture variant"),  # nodes shorten those of images
    "Resources": {"nano_cpus": CPUS, "memory_bytes": MEMORY, "generic": Many(1024)},
    "GenericResource": {**_fields(NAME, "kind named"), "discrete": SERIAL},
    "Limits": {
        "nano_cpus": CPUS,
        "memory_bytes": MEMORY,
        "pids": PIDS,
        "memory_swap_bytes": SIZE._replace(special=(-1,)),
        "cpu_shares": Number(2, 262_144, special=(0,)),
        "cpu_quota_us": Number(1000, 10**9, special=(0,)),
        "cpu_period_us": Number(1000, 10**6, special=(0,)),
        "cpuset": PATH,
        "blkio_weight": IO_WEIGHT,
        "blkio_devices": Many(256),
    },
    "BlockDeviceLimit": {
        "path": PATH,
        "weight": IO_WEIGHT,
        **_fields(SIZE, "read_bytes_per_s write_bytes_per_s"),
        **_fields(COUNT, "reads_per_s writes_per_s"),
    },
    "LogDriver": {"name": NAME, "options": OPTIONS},
    "NetworkAttachmentConfig": {
        "target": NAME,
        "aliases": Many(63, NAME),  # the network process takes 64, including the short name
        "driver_options": OPTIONS,
        **_fields(WORD, "ipv4_address ipv6_address interface_name"),
        "priority": Number(-(2**31), 2**31 - 1),
    },
}
_CONTAINERS: Final[_Table] = {
    "ContainerSpec": {
        **_fields(REFERENCE, "image image_digest"),
        **_fields(LABELS, "labels oci_annotations"),
        **_fields(VALUES, "entrypoint args env"),
        **_fields(WORD, "stop_signal mac_address pull_policy docker_api docker_api_prefix"),
        **_fields(DURATION, "stop_grace_ms stop_delay_ms"),
        **_fields(Many(128, WORD), "cap_add cap_drop device_cgroup_rules"),
        **_fields(Many(64), "ulimits post_start pre_stop"),
        # Together with the runtime's own mounts, these stay below its limit of 1,024.
        "mounts": Many(500),
        **_fields(Many(250), "secrets configs devices"),
        "working_dir": PATH,
        "user": NAME,
        "groups": Many(1024, NAME),
        "hostname": Text(defaults.HOSTNAME_TEMPLATE_LENGTH),
        "domainname": Text(defaults.HOSTNAME_BYTES),
        "hosts": Many(defaults.LIST_ENTRIES),
        "sysctls": OPTIONS,
        "oom_score_adj": Number(-1000, 1000),
        "shm_size_bytes": SIZE,
        "storage_size_bytes": SIZE._replace(least=defaults.STORAGE_MIN_BYTES, special=(0,)),
    },
    "HealthConfig": {
        "test": VALUES,
        **_fields(HEALTH_PERIOD, "interval_ms timeout_ms start_interval_ms"),
        "start_period_ms": DURATION,
        "retries": UINT32,
    },
    "Hook": {**_fields(VALUES, "command env"), "user": NAME, "working_dir": PATH, "image": REFERENCE},
    "Mount": _fields(PATH, "source target"),
    "BindOptions": {"propagation": WORD},
    "VolumeOptions": {"labels": LABELS, "subpath": PATH},
    "VolumeDriverConfig": {"name": NAME, "options": OPTIONS},
    "TmpfsOptions": {"size_bytes": SIZE, "mode": FILE_MODE, "options": Many(32, NAME)},
    "ImageMountOptions": {"subpath": PATH, "digest": REFERENCE},
    "SecretReference": {"secret_id": WORD, "secret_name": NAME},
    "ConfigReference": {"config_id": WORD, "config_name": NAME},
    "FileTarget": {"path": PATH, **_fields(WORD, "uid gid"), "mode": FILE_MODE},
    "DnsConfig": _fields(Many(64, NAME), "nameservers search options"),
    "HostEntry": {"hostname": NAME, "address": WORD},
    "Ulimit": {"name": WORD, **_fields(ULIMIT, "soft hard")},
    "DeviceMapping": {**_fields(PATH, "host_path container_path"), "permissions": WORD},
    "Privileges": {"seccomp": Text(256 * KIB), **_fields(NAME, "apparmor selinux_label")},
    "NamespaceModes": _fields(NAME, "network pid ipc uts cgroup user"),
}
_OTHER_SPECS: Final[_Table] = {
    "StackSpec": {
        "name": NAME,
        **_fields(Many(defaults.STACK_OBJECTS), "services networks secrets configs volumes"),
        **_fields(Many(defaults.STACK_OBJECTS, NAME), "external_networks external_secrets external_configs"),
        **_fields(Many(defaults.STACK_OBJECTS, NAME), "kept_secrets kept_configs"),
    },
    "NetworkSpec": {
        "driver": NAME,
        "driver_options": OPTIONS,
        "mtu": Number(defaults.NETWORK_MTU_MIN, defaults.NETWORK_MTU_MAX, special=(0,)),
    },
    "Ipam": {"driver": NAME, "pools": Many(16), "options": OPTIONS},
    "IpamPool": {**_fields(WORD, "subnet gateway ip_range"), "auxiliary_addresses": Many(256, WORD, NAME)},
    "SecretSpec": {"data": Data(defaults.SECRET_BYTES - 1), "registry": REFERENCE},
    "ConfigSpec": {"data": Data(defaults.CONFIG_BYTES - 1)},
    "VolumeSpec": {"driver": NAME, "driver_options": OPTIONS, "node_id": WORD},
    "StackGrant": {"stack": NAME, "privileges": Many(256, PRIVILEGE)},
    "PolicyRules": {**_fields(Many(1000, PATH), "allow deny"), "stack_grants": Many(1000)},
    "ClusterSpec": {"quotas": Many(1000), "domain_grants": Many(1000)},
    "DomainGrant": {"domain": NAME, "prefix": WORD},
    "Quota": {"prefix": WORD, "tasks": COUNT, "memory_bytes": SIZE, "ports": Many(64)},
    "IngressConfig": {
        "acme_directory": REFERENCE,
        "acme_ca_pem": PEM,
        "acme_email": NAME,
        "trusted_proxies": Many(256, WORD),
        "constraints": Many(256, REFERENCE),
    },
    "PortRange": _fields(PORT, "first last"),
    "RaftConfig": {
        **_fields(COUNT, "snapshot_interval_entries keep_entries_for_slow_followers"),
        **_fields(UINT32, "heartbeat_ticks election_ticks tick_ms"),
    },
    "DispatcherConfig": {
        "heartbeat_period_ms": Number(
            defaults.HEARTBEAT_PERIOD_MIN_MS, defaults.HEARTBEAT_PERIOD_MAX_MS, as_duration, (0,)
        )
    },
    "CaConfig": {
        "node_certificate_lifetime_ms": Number(
            defaults.NODE_CERTIFICATE_MIN_LIFETIME_MS, defaults.ROOT_CERTIFICATE_LIFETIME_MS, as_duration, (0,)
        ),
        "force_rotate": SERIAL,
    },
    "OrchestrationConfig": {"task_history_limit": Number(-MAX_INT64 - 1, defaults.TASK_HISTORY_MAX)},
    "NetworkDefaults": {
        "address_pools": Many(64, WORD),
        "subnet_prefix_length": Number(0, 32),
        "data_path_port": PORT,
    },
    "TaskDefaults": {"pids_limit": PIDS},
}
_CONTROL: Final[_Table] = {
    "ApplyStackRequest": {
        "source": Data(defaults.REQUEST_BYTES),
        "author": REFERENCE,
        "if_version": SERIAL,
        **_fields(WORD, "resolve_image request_id"),
        "images_to_build": Many(defaults.STACK_OBJECTS, REFERENCE),
    },
    "StackRollback": {"to_version": SERIAL},
    "DiffStackRequest": {"name": REFERENCE, **_fields(SERIAL, "from_version to_version")},
    "RemoveStackRequest": {"name": REFERENCE},
    "GetRequest": {"reference": REFERENCE},
    "ListRequest": {"filters": Many(64), **_fields(NAME, "page_token changed_since")},
    "Filter": {"key": WORD, "values": Many(defaults.FILTER_VALUES, PATH)},
    "UpdateRequest": {"id": REFERENCE, "version_index": UINT64},
    "RemoveRequest": {"reference": REFERENCE},
    "AddDestinationRequest": {"url": PATH, "name": WORD},
    "DestinationRequest": {"name": PATH},
    "ListTrafficRequest": {"service": REFERENCE},
    "ShareNetworkRequest": {"network": REFERENCE, "stack_prefix": WORD},
    "ScaleServicesRequest": {"scales": Many(1000)},
    "ServiceScale": {"service": REFERENCE, "replicas": REPLICAS, "version_index": UINT64},
    "WatchRequest": {"kinds": Many(16), "filters": Many(64)},
    "EventsRequest": {
        **_fields(TIME, "since_unix_ms until_unix_ms"),
        **_fields(Number(0, MAX_INT64), "after_position until_position"),
        "last": UINT32,
        "filters": Many(64),
    },
    "ObjectEventsRequest": {"since_unix_ns": MEASURED},
    "AuditLogRequest": {"since_unix_ms": TIME, "cursors": Many(1000, SERIAL, WORD)},
    "ReportRefusalRequest": _fields(STATUS_TEXT, "object reason action"),
    "CallNodesRequest": {"node": REFERENCE, "node_ids": Many(defaults.FILTER_VALUES, REFERENCE)},
    "LogsRequest": {"targets": Many(1000, REFERENCE), "stack": REFERENCE},
    "ExecStart": {"target": REFERENCE},
    "SendToNodeStart": {"node": REFERENCE},
    "VolumeTransfer": {"name": NAME, **_fields(REFERENCE, "source target"), "avoided": Many(1000, REFERENCE)},
    "HealthCheckRequest": {"service": NAME},
}
_CALLS: Final[_Table] = {
    "NodeCall": {"call_id": WORD, "client": NAME},
    "RelayCall": {"client": NAME, "stack_prefix": WORD, "reserved_images": Many(1000, REFERENCE)},
    "RelayInput": {"data": Data(defaults.RELAY_CHUNK_BYTES), "signal": SIGNAL},
    "TerminalSize": _fields(CELLS, "rows columns"),
    "RegistryLogin": {**_fields(REFERENCE, "registry username"), **_fields(Text(64 * KIB), "password identity_token")},
    "ImageInspectCall": {"reference": REFERENCE},
    "ImageRemoveCall": {"reference": REFERENCE},
    "ImageResolveCall": {"reference": REFERENCE},
    "ImagePushCall": {"reference": REFERENCE},
    "ImageTagCall": _fields(REFERENCE, "source target"),
    "ImagePullCall": {"reference": REFERENCE, "platform": WORD},
    "ImageSaveCall": {"references": Many(1000, REFERENCE), "chains_here": Many(defaults.FETCH_CHAINS_MAX, WORD)},
    "ImageFetchCall": {**_fields(REFERENCE, "reference image_id"), "tagged_at_unix_ms": TIME},
    "ImageImportCall": {"reference": REFERENCE, "changes": Many(256, Text(64 * KIB)), "platform": WORD},
    "ImageBuildCall": {"registries": Many(256, REFERENCE), "name": REFERENCE},
    "PruneFilter": {**_fields(Many(256, PATH), "labels excluded_labels"), "until_unix_ms": TIME},
    "VolumeCreateCall": {"name": NAME, "labels": LABELS, "options": OPTIONS},
    "VolumePruneCall": {"keep": Many(1000, PATH), "only": Many(1000, PATH)},
    "VolumeListCall": {"name": REFERENCE},
    "VolumeSupersedeCall": {"name": REFERENCE, "below": COUNT},
    "VolumeRemoveCall": {"name": REFERENCE},
    "VolumeReadCall": {"name": NAME},
    "VolumeWriteCall": {"name": NAME, "needed_bytes": SIZE, "labels": LABELS},
    "TaskStatsCall": {"task_ids": Many(defaults.LIST_ENTRIES, WORD)},
    "UsageCall": {
        "since_unix_ms": TIME,
        "step_ms": Number(0, defaults.USAGE_COARSE_KEPT_MS, as_duration),
        "steps": Number(0, defaults.USAGE_STEPS),
        **_fields(WORD, "service_id stack_id"),
        "slots": Many(64, COUNT),
        "wait_ms": Number(0, defaults.NODE_CALL_TIMEOUT_MS, as_duration),
    },
    "NetworkExamineCall": {"examination_id": WORD, "nodes": Many(1024), "data_path_port": PORT},
    "ExaminedNode": _fields(REFERENCE, "node_id hostname data_path_address manager_address"),
    "RoutesServedCall": {"service_ids": Many(10_000, WORD), "digest": WORD},
    "PortsTryCall": {"ports": Many(defaults.SERVICE_PORTS)},
    "LogsCall": {"task_ids": Many(defaults.LIST_ENTRIES, WORD)},
    "LogsOptions": {
        **_fields(TIME, "since_unix_ms until_unix_ms"),
        "tail_lines": Number(-MAX_INT64 - 1, COUNT.most),
        "backlog_lines": Number(0, defaults.LOG_BACKLOG_LINES),
    },
    "ExecCall": {
        **_fields(WORD, "task_id exec_id"),
        **_fields(VALUES, "command env"),
        "user": NAME,
        "working_dir": PATH,
        **_fields(CELLS, "rows columns"),
    },
    "AttachCall": {"task_id": WORD, **_fields(CELLS, "rows columns")},
    "CopyOutCall": {"task_id": WORD, "path": PATH},
    "CopyInCall": {"task_id": WORD, **_fields(PATH, "path source_name")},
    "PathStatCall": {"task_id": WORD, "path": PATH},
    "KillCall": {**_fields(WORD, "task_id signal"), "grace_ms": DURATION},
    "ProcessesCall": {"task_id": WORD},
    "ChangesCall": {"task_id": WORD},
    "ExportCall": {"task_id": WORD},
    "ImageCommitCall": {
        "task_id": WORD,
        "reference": REFERENCE,
        "changes": Many(256, Text(64 * KIB)),
        **_fields(Text(64 * KIB), "author message config_json"),
    },
    "PauseCall": {"task_id": WORD},
}
_RESULTS: Final[_Table] = {
    "NodeCallResult": {"call_id": WORD},
    "CallError": {"code": WORD, "message": QUOTED},
    "ImageListResult": {"images": FOUND},
    "ImageSummary": {
        **_fields(QUOTED, "id node_id node_hostname"),
        **_fields(MEASURED, "created_at_unix_ms size_bytes unique_bytes tagged_at_unix_ms"),
        "references": QUOTED_LIST,
        "labels": QUOTED_MAP,
    },
    "ImageInspectResult": {
        "config_json": QUOTED,
        "layer_bytes": FOUND._replace(each=MEASURED),
        "chain_ids": QUOTED_LIST,
    },
    "ImageRemoveResult": _fields(QUOTED_LIST, "untagged deleted"),
    "ImagePruneResult": {**_fields(QUOTED_LIST, "untagged deleted"), "freed_bytes": MEASURED},
    "ImageResolveResult": {"pinned_reference": QUOTED, "platforms": FOUND, "exposed_ports": Many(256, WORD)},
    "ManifestDescriptor": {**_fields(QUOTED, "digest media_type"), "size_bytes": MEASURED},
    "ImageTransfersResult": {"transfers": FOUND._replace(key=QUOTED)},
    "ImageTransfer": {**_fields(QUOTED, "peer layer volume"), **_fields(MEASURED, "done_bytes total_bytes")},
    "VolumeListResult": {"volumes": FOUND, "removed": QUOTED_LIST},
    "LocalVolume": {
        **_fields(QUOTED, "name driver mountpoint node_id node_hostname damage"),
        **_fields(QUOTED_MAP, "labels options"),
        **_fields(MEASURED, "created_at_unix_ms size_bytes"),
        **_fields(QUOTED_LIST, "used_by replicas users"),
        "superseded_below": COUNT,
    },
    "VolumePruneResult": {"deleted": QUOTED_LIST, "freed_bytes": MEASURED},
    "VolumeReport": {"size_bytes": SIZE, "labels": QUOTED_MAP, "fingerprint": WORD, "warnings": Many(16, PATH)},
    "TransferredVolume": {
        **_fields(QUOTED, "name source target"),
        "size_bytes": SIZE,
        "restarted_services": QUOTED_LIST,
    },
    "TaskStatsResult": {"stats": FOUND},
    "TaskStats": {
        "task_id": WORD,
        **_fields(
            MEASURED, "cpu_usage_ns cpu_user_ns cpu_system_ns cpu_periods cpu_throttled_periods cpu_throttled_ns"
        ),
        **_fields(MEASURED, "memory_usage_bytes memory_limit_bytes memory_rss_bytes memory_cache_bytes"),
        **_fields(MEASURED, "network_receive_bytes network_transmit_bytes block_read_bytes block_write_bytes"),
        **_fields(MEASURED, "memory_inactive_file_bytes pids sampled_at_unix_ms node_cpus node_memory_bytes"),
        "interfaces": FOUND,
    },
    "InterfaceStats": {
        "interface": QUOTED,
        **_fields(MEASURED, "receive_bytes receive_packets receive_errors receive_dropped"),
        **_fields(MEASURED, "transmit_bytes transmit_packets transmit_errors transmit_dropped"),
    },
    "UsageResult": {"series": Many(defaults.LIST_ENTRIES), "disk_size_bytes": SERIAL},
    "UsageReading": _fields(SERIAL, "cpu memory_bytes disk_bytes"),
    "UsageSeries": {
        **_fields(WORD, "service_id stack_id task_id"),
        "service_name": NAME,
        "slot": COUNT,
        **_fields(TIME, "since_unix_ms until_unix_ms"),
        "first_step": Number(0, defaults.USAGE_STEPS),
        **_fields(Data(4 * defaults.USAGE_STEPS), "cpu cpu_peak memory disk"),
    },
    "DiskUsageResult": {"usages": Many(64)},
    "DiskUsage": {
        "kind": WORD,
        **_fields(COUNT, "total active"),
        **_fields(MEASURED, "size_bytes reclaimable_bytes"),
        "item_bytes": QUOTED_MAP._replace(each=MEASURED),
    },
    "NetworkExamineResult": {
        "clock_unix_ms": TIME,
        **_fields(QUOTED, "interface driver"),
        **_fields(UINT32, "mtu_bytes overlay_mtu_bytes"),
        **_fields(FOUND, "complaints probes"),
    },
    "NodeFinding": _fields(QUOTED, "subject what why advice"),
    "PeerProbe": {"node_id": REFERENCE, "path_mtu_bytes": UINT32, "closed_ports": Many(16, UINT32)},
    "PortsTryResult": {"trials": FOUND},
    "PortTrial": {"holder": QUOTED},
    "RelayOutput": {"data": Data(defaults.MESSAGE_BYTES), "warning": QUOTED},
    "ExecOutput": _fields(Data(defaults.MESSAGE_BYTES), "stdout stderr"),
    "BuildProgress": {"text": QUOTED},
    "LogLines": {"lines": FOUND},
    "LogLine": {
        **_fields(NAME, "task_id service_name node_id node_hostname stream"),
        "slot": COUNT,
        **_fields(MEASURED, "timestamp_unix_ns skipped"),
        "line": QUOTED,
    },
    "RelayResult": {**_fields(FOUND, "processes changes images"), "exit_code": Number(-(2**31), 2**31 - 1)},
    "ContainerProcess": {
        **_fields(QUOTED, "user terminal command"),
        **_fields(MEASURED, "pid node_pid parent_pid started_at_unix_ms cpu_time_ms resident_bytes"),
    },
    "PathStat": {"mode": UINT32, **_fields(MEASURED, "size_bytes modified_at_unix_ms"), "link_target": QUOTED},
    "FileChange": {"path": QUOTED},
}
_NODES: Final[_Table] = {
    "SessionOpen": {
        **_fields(WORD, "node_id holds_assignments version"),
        "highest_term": SERIAL,
        "detached_for_ms": DURATION,
        "running_tasks": Many(defaults.REQUEST_VALUES, WORD),
    },
    "NodeDescription": {
        "hostname": Text(defaults.NODE_TEXT_LENGTH),
        "route_problem": REFERENCE,
        "data_path_address": NAME,
        "data_path_key": Data(256),
        "page_port": PORT,
        "features": Many(256, WORD),
        "policies": Many(1000, PATH),
        "routes": Many(defaults.NODE_ROUTES, WORD),
        "problems": Many(1000, STATUS_TEXT),
    },
    "EngineDescription": {
        **_fields(NAME, "version kernel cgroup_version storage_driver"),
        "labels": OPTIONS,
        "protocol_version": UINT32,
    },
    "Heartbeat": {"sequence": SERIAL},
    "TrafficReport": {"period_ms": DURATION, "counts": Many(defaults.TRAFFIC_REPORT_ITEMS)},
    "RouteCounts": {
        "service_id": WORD,
        **_fields(NAME, "host path"),
        "spec_version": SERIAL,
        **_fields(UINT32, "requests errors in_flight"),
    },
    "RequestsHeld": {"service_ids": Many(defaults.TRAFFIC_REPORT_ITEMS, WORD)},
    "Applied": {"assignments": WORD},
    "StatusBatch": {
        "batch": SERIAL,
        **_fields(Many(defaults.STATUS_BATCH_ITEMS), "updates replacements"),
        "sent_at_unix_ms": TIME,
    },
    "TaskStatusUpdate": {"task_id": WORD},
    "Replacement": {**_fields(WORD, "task_id replaces"), "not_before_unix_ms": TIME, "restart_count": UINT32},
    "TaskStatus": {
        "timestamp_unix_ms": TIME,
        **_fields(STATUS_TEXT, "message error notice output"),
        "ports": Many(defaults.SERVICE_PORTS),
        "applied_by": WORD,
        "image_id": WORD,
        "term": SERIAL,
        "oom_kills": UINT32,
    },
    "ContainerStatus": {
        "container_id": WORD,
        **_fields(Number(-(2**31), 2**31 - 1), "pid exit_code"),
        **_fields(TIME, "started_at_unix_ms finished_at_unix_ms"),
    },
    "HealthStatus": {"failing_streak": UINT32, "last_output": STATUS_TEXT, "last_probe_unix_ms": TIME},
    "PortStatus": {**_fields(PORT, "target_port published_port"), "host_ip": WORD},
    "LimitsStatus": {"version": SERIAL, "error": STATUS_TEXT},
    "RelayHello": _fields(WORD, "relay_id node_id"),
    "FetchImageRequest": {
        "node_id": WORD,
        **_fields(REFERENCE, "reference image_id"),
        "chains_here": Many(defaults.FETCH_CHAINS_MAX, WORD),
    },
    "WantedImagesRequest": {"node_id": WORD, "images": Many(defaults.WANTED_IMAGES_MAX)},
    "ImageNames": {"id": REFERENCE, **_fields(Many(defaults.LIST_ENTRIES, REFERENCE), "digests names")},
    "BuildLoginRequest": {"node_id": WORD, "reference": REFERENCE},
    "NodeRefusal": {"node_id": WORD, **_fields(STATUS_TEXT, "caller method object reason action")},
}
_MEMBERSHIP: Final[_Table] = {
    "GetRootCertificateRequest": {"digest": WORD},
    "IssueNodeCertificateRequest": {
        **_fields(PEM, "csr_pem previous_certificate_pem"),
        **_fields(NAME, "token hostname"),
    },
    "NodeCertificateStatusRequest": {"node_id": WORD},
    "IssueUserCertificateRequest": {
        "csr_pem": PEM,
        **_fields(NAME, "user stack_prefix"),
        "lifetime_ms": Number(0, defaults.USER_CERTIFICATE_MAX_LIFETIME_MS, as_duration),
    },
    "RemoveUserRequest": {"user": NAME},
    "IssueSignInCodeRequest": {"user": NAME},
    "SignInRequest": _fields(WORD, "code address"),
    "CheckSessionsRequest": {"tokens": Many(2 * defaults.PAGE_SESSIONS, WORD)},
    "SignOutRequest": _fields(WORD, "token address"),
    "IssueServerCertificateRequest": {"names": Many(256, NAME)},
    "DatastoreSpec": {
        "endpoints": Many(64, REFERENCE),
        "prefix": NAME,
        **_fields(PATH, "ca_file cert_file key_file"),
        "ca_pem": Data(MIB),
    },
    "InitClusterRequest": _fields(REFERENCE, "advertise_address listen_address data_path_address"),
    "JoinClusterRequest": {
        **_fields(REFERENCE, "remote_address token advertise_address listen_address data_path_address"),
        **_fields(PATH, "datastore_cert_file datastore_key_file"),
    },
    "UnlockClusterRequest": {"unlock_key": REFERENCE},
    "RestoreClusterRequest": {
        **_fields(REFERENCE, "advertise_address listen_address data_path_address"),
        "data": Data(MIB),
    },
    "RaftMessageBatch": {"messages": Many(defaults.RAFT_QUEUE_MESSAGES), "sender_address": REFERENCE},
    "RaftMessage": {
        **_fields(UINT64, "from to term log_term index commit hint_index hint_term"),
        "context": Data(4 * KIB),
        "load": UINT32,
        "entries": Data(defaults.REQUEST_BYTES),
    },
    "RaftSnapshotChunk": {**_fields(UINT64, "from term offset"), "data": Data(defaults.RAFT_CHUNK_BYTES)},
    "RaftSnapshotMeta": _fields(UINT64, "index term"),
    "RaftMembership": {"members": Many(1000), "removed": Many(100_000, UINT64)},
    "RaftMember": {"raft_id": UINT64, "node_id": WORD, "address": REFERENCE},
    "RaftJoinRequest": {"node_id": WORD, "address": REFERENCE, "raft_id": UINT64},
    "MigrationPlan": _fields(UINT64, "index term"),
    "DatastoreAccess": {"state_id": WORD, "sealing_key": PATH, "known_term": UINT64},
    "RaftLeaveRequest": {"raft_id": UINT64},
    "RaftResolveAddressRequest": {"raft_id": UINT64},
}

BOUNDS: Final[_Table] = {
    **_SERVICES,
    **_CONTAINERS,
    **_OTHER_SPECS,
    **_CONTROL,
    **_CALLS,
    **_RESULTS,
    **_NODES,
    **_MEMBERSHIP,
}
