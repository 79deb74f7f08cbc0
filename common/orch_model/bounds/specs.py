"""The part of the table of bounds that covers the specs of objects."""

from __future__ import annotations

from typing import Final

from orch_model.bounds.kinds import Data, Many, Number, Text, as_duration
from orch_model.bounds.shared import (
    CELLS,
    COUNT,
    CPUS,
    DURATION,
    FILE_MODE,
    HEALTH_PERIOD,
    IO_WEIGHT,
    LABELS,
    MEMORY,
    NAME,
    OPTIONS,
    PATH,
    PEM,
    PIDS,
    PORT,
    PRIVILEGE,
    RATIO,
    REFERENCE,
    REMAINDER,
    REPLICAS,
    SERIAL,
    SIGNAL,
    SIZE,
    UINT32,
    ULIMIT,
    VALUES,
    WORD,
    Table,
    fields,
)
from orch_proto import defaults
from orch_proto.defaults import KIB
from orch_support.units import MAX_INT64, format_share

_SERVICES: Final[Table] = {
    "Annotations": {"name": NAME, "labels": LABELS},
    "ServiceSpec": {"depends_on": Many(1000), "idle_after_ms": DURATION},
    "CanaryConfig": {"replicas": REPLICAS, "traffic": RATIO},
    "Dependency": {"service": NAME},
    "ReplicatedMode": {"replicas": REPLICAS},
    "ReplicatedJobMode": fields(REPLICAS, "max_concurrent total_completions"),
    "AutoscaleConfig": {
        **fields(REPLICAS, "min_replicas max_replicas"),
        "cpu_share": Number(0.01, 1, format_share, (0,)),
        "requests_per_second": Number(0.001, 10**9, special=(0,)),
        "tolerance": Number(0, 0.5, format_share),
        "calm_period_ms": DURATION._replace(least=1000),
    },
    "ScheduleConfig": {**fields(NAME, "cron time_zone"), "timeout_ms": DURATION},
    "UpdateConfig": {
        "parallelism": COUNT,
        **fields(DURATION, "delay_ms monitor_ms"),
        "max_failure_ratio": RATIO,
        "progress_deadline_ms": DURATION._replace(least=1),
        "delay_remainder_ns": REMAINDER,
    },
    "EndpointSpec": {
        "ports": Many(defaults.SERVICE_PORTS),
        "proxy_protocol": Number(0, 2),
        "routes": Many(defaults.SERVICE_ROUTES),
    },
    "Route": {**fields(NAME, "host path redirect certificate"), "port": PORT, "certificate_id": WORD},
    "PortConfig": {
        **fields(NAME, "name app_protocol"),
        **fields(PORT, "target_port published_port range_first range_last"),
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
        **fields(CELLS, "rows columns"),
        "like_service_id": WORD,
        "exposed_ports": Many(defaults.LIST_ENTRIES, WORD),
        "volumes_from": Many(64, REFERENCE),
        "spellings": Many(512, Text(16 * KIB), PATH),
    },
    "RestartPolicy": {
        **fields(DURATION, "delay_ms window_ms max_delay_ms"),
        "max_attempts": COUNT,
        "delay_remainder_ns": REMAINDER,
    },
    "Placement": {
        **fields(Many(256, REFERENCE), "constraints team_constraints"),
        "preferences": Many(16),
        "max_replicas_per_node": COUNT,
        "platforms": Many(256),
        "image_architecture": NAME,
    },
    "PlacementPreference": {"spread_descriptor": REFERENCE},
    "Platform": fields(Data(KIB), "os architecture variant"),  # nodes shorten those of images
    "Resources": {"nano_cpus": CPUS, "memory_bytes": MEMORY, "generic": Many(1024)},
    "GenericResource": {**fields(NAME, "kind named"), "discrete": SERIAL},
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
        **fields(SIZE, "read_bytes_per_s write_bytes_per_s"),
        **fields(COUNT, "reads_per_s writes_per_s"),
    },
    "LogDriver": {"name": NAME, "options": OPTIONS},
    "NetworkAttachmentConfig": {
        "target": NAME,
        "aliases": Many(63, NAME),  # the network process takes 64, including the short name
        "driver_options": OPTIONS,
        **fields(WORD, "ipv4_address ipv6_address interface_name"),
        "priority": Number(-(2**31), 2**31 - 1),
    },
}
_CONTAINERS: Final[Table] = {
    "ContainerSpec": {
        **fields(REFERENCE, "image image_digest"),
        **fields(LABELS, "labels oci_annotations"),
        **fields(VALUES, "entrypoint args env"),
        **fields(WORD, "stop_signal pull_policy docker_api docker_api_prefix"),
        **fields(DURATION, "stop_grace_ms stop_delay_ms"),
        **fields(Many(128, WORD), "cap_add cap_drop device_cgroup_rules"),
        **fields(Many(64), "ulimits post_start pre_stop device_requests"),
        # Together with the runtime's own mounts, these stay below its limit of 1,024.
        "mounts": Many(500),
        **fields(Many(250), "secrets configs devices"),
        "secret_env": Many(250),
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
        **fields(HEALTH_PERIOD, "interval_ms timeout_ms start_interval_ms"),
        "start_period_ms": DURATION,
        "retries": UINT32,
        "tcp_port": PORT,
    },
    "HttpCheck": {"port": PORT, "path": PATH},
    "Hook": {**fields(VALUES, "command env"), "user": NAME, "working_dir": PATH},
    "Mount": fields(PATH, "source target"),
    "BindOptions": {"propagation": WORD},
    "VolumeOptions": {"labels": LABELS, "subpath": PATH},
    "VolumeDriverConfig": {"name": NAME, "options": OPTIONS},
    "TmpfsOptions": {"size_bytes": SIZE, "mode": FILE_MODE, "options": Many(32, NAME)},
    "ImageMountOptions": {"subpath": PATH, "digest": REFERENCE},
    "SecretReference": {"secret_id": WORD, "secret_name": NAME},
    "SecretVariable": {"secret_id": WORD, **fields(NAME, "secret_name variable")},
    "ConfigReference": {"config_id": WORD, "config_name": NAME},
    "FileTarget": {"path": PATH, **fields(WORD, "uid gid"), "mode": FILE_MODE},
    "DnsConfig": fields(Many(64, NAME), "nameservers search options"),
    "HostEntry": {"hostname": NAME, "address": WORD},
    "Ulimit": {"name": WORD, **fields(ULIMIT, "soft hard")},
    "DeviceMapping": {**fields(PATH, "host_path container_path"), "permissions": WORD},
    "DeviceRequest": {"kind": NAME, "count": Number(0, defaults.NODE_DEVICES), "names": Many(64, NAME)},
    "Privileges": {"seccomp": Text(256 * KIB), **fields(NAME, "apparmor selinux_label")},
    "NamespaceModes": fields(NAME, "network pid ipc uts cgroup user"),
}
_OTHER_SPECS: Final[Table] = {
    "StackSpec": {
        "name": NAME,
        **fields(Many(defaults.STACK_OBJECTS), "services networks secrets configs volumes"),
        **fields(Many(defaults.STACK_OBJECTS, NAME), "external_networks external_secrets external_configs"),
        **fields(Many(defaults.STACK_OBJECTS, NAME), "kept_secrets kept_configs"),
    },
    "NetworkSpec": {
        "driver": NAME,
        "driver_options": OPTIONS,
        "mtu": Number(defaults.NETWORK_MTU_MIN, defaults.NETWORK_MTU_MAX, special=(0,)),
    },
    "Ipam": {"driver": NAME, "pools": Many(16), "options": OPTIONS},
    "IpamPool": {**fields(WORD, "subnet gateway ip_range"), "auxiliary_addresses": Many(256, WORD, NAME)},
    "SecretSpec": {"data": Data(defaults.SECRET_BYTES - 1), "registry": REFERENCE},
    "ConfigSpec": {"data": Data(defaults.CONFIG_BYTES - 1)},
    "VolumeSpec": {"driver": NAME, "driver_options": OPTIONS, "node_id": WORD},
    "StackGrant": {"stack": NAME, "privileges": Many(256, PRIVILEGE)},
    "PolicyRules": {**fields(Many(1000, PATH), "allow deny"), "stack_grants": Many(1000)},
    "ClusterSpec": {"quotas": Many(1000), "domain_grants": Many(1000)},
    "Team": {
        **fields(NAME, "name former_prefix"),
        "privileges": Many(256, PRIVILEGE),
        **fields(Many(1000, NAME), "domains networks"),
        "ports": Many(64),
        "tasks": COUNT,
        "memory_bytes": SIZE,
        "constraints": Many(256, REFERENCE),
        **fields(Many(10_000, REFERENCE), "reserved_names reserved_images"),
    },
    "DomainGrant": {"domain": NAME, "prefix": WORD},
    "Quota": {"prefix": WORD, "tasks": COUNT, "memory_bytes": SIZE, "ports": Many(64)},
    "IngressConfig": {
        "acme_directory": REFERENCE,
        "acme_ca_pem": PEM,
        "acme_email": NAME,
        "trusted_proxies": Many(256, WORD),
        "constraints": Many(256, REFERENCE),
    },
    "PortRange": fields(PORT, "first last"),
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
}
SPECS: Final[Table] = {**_SERVICES, **_CONTAINERS, **_OTHER_SPECS}
