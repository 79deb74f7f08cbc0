"""The table of Compose attributes and their level of support.

It drives validation, merging and the support matrix in ``docs/compose.md``. Sources: the Compose Specification's schema
and docker/cli's stack loader.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from typing import Final, NamedTuple


class Support(enum.Enum):
    """The level of support for an attribute."""

    SUPPORTED = "supported"
    ACCEPTED = "accepted, no effect"
    WARNED = "ignored with a warning"
    NOT_YET = "not supported yet"
    REFUSED = "refused"


class Shape(enum.Flag):
    """The YAML types that a value may have."""

    SCALAR = enum.auto()  # a single value
    LIST = enum.auto()  # a list of scalars
    PAIRS = enum.auto()  # a mapping from names to scalars
    TABLE = enum.auto()  # a mapping with the fixed keys in ``children``
    NAMED = enum.auto()  # a mapping from names to tables or null
    ENTRIES = enum.auto()  # a list of tables
    MULTI = enum.auto()  # with PAIRS: a name may have a list of values
    ANY = enum.auto()  # not validated


class Merge(enum.Enum):
    """The rule for merging a value with the one from an earlier file."""

    DEFAULT = "replace scalars, merge mappings by key, concatenate lists without duplicates"
    REPLACE = "the later one replaces the earlier"
    BY_TARGET = "entries with the same target replace each other"
    BY_PORT = "entries with the same address, ports and protocol replace each other"
    LOGGING = "merge options if the driver is the same, otherwise replace them"


class Attribute(NamedTuple):
    """A row of the table. ``note`` appears in messages and in the documentation."""

    support: Support
    shape: Shape
    note: str = ""
    children: Mapping[str, Attribute] | None = None
    merge: Merge = Merge.DEFAULT


Table = Mapping[str, Attribute]

SCALAR: Final = Shape.SCALAR
WORDS: Final = Shape.SCALAR | Shape.LIST
LABELS: Final = Shape.LIST | Shape.PAIRS
ANY: Final = Shape.ANY


def yes(
    shape: Shape = SCALAR, note: str = "", children: Table | None = None, merge: Merge = Merge.DEFAULT
) -> Attribute:
    """Declares a supported attribute."""
    return Attribute(Support.SUPPORTED, shape, note, children, merge)


def accept(note: str, shape: Shape = ANY) -> Attribute:
    """Declares an attribute that is accepted but has no effect."""
    return Attribute(Support.ACCEPTED, shape, note)


def warn(note: str, shape: Shape = ANY) -> Attribute:
    """Declares an attribute that is ignored with a warning."""
    return Attribute(Support.WARNED, shape, note)


def later(note: str = "") -> Attribute:
    """Declares an attribute that is rejected because it is not implemented yet."""
    return Attribute(Support.NOT_YET, ANY, note)


def never(note: str) -> Attribute:
    """Declares an attribute that is rejected by design."""
    return Attribute(Support.REFUSED, ANY, note)


_GPUS: Final = (
    "docker stack deploy rejects it too; use reservations.generic_resources, and list the devices in `devices`"
)

# ---- nested tables of a service ----------------------------------------------------------------------
BUILD_SECRET: Final[Table] = {
    "source": yes(),
    "target": yes(note="the ID used in the Dockerfile; defaults to the source"),
    "uid": warn("set it with --mount in the Dockerfile"),
    "gid": warn("set it with --mount in the Dockerfile"),
    "mode": warn("set it with --mount in the Dockerfile"),
}
ULIMIT: Final[Table] = {"soft": yes(), "hard": yes()}

BUILD: Final[Table] = {
    "context": yes(
        note="a directory relative to the stack file (.dockerignore applies), or a Git repository: URL#REF:DIR"
    ),
    "dockerfile": yes(note="relative to the context; may be outside it"),
    "dockerfile_inline": yes(),
    "args": yes(LABELS, "a name without a value is read from the client's environment"),
    "target": yes(),
    "labels": yes(LABELS),
    "no_cache": yes(),
    "tags": yes(Shape.LIST, "additional image names"),
    "cache_from": yes(Shape.LIST, "images only; other cache types cause a warning"),
    "cache_to": accept("the node's own layer cache is used"),
    "pull": yes(note="true: check the registry even if a base image is present"),
    "provenance": accept("orch does not generate attestations"),
    "sbom": accept("orch does not generate attestations"),
    "additional_contexts": yes(LABELS, "folders, Git URLs, service:NAME, docker-image://IMAGE"),
    "extra_hosts": yes(LABELS | Shape.MULTI, "host-gateway is 127.0.0.1, as steps run on the node's network"),
    "isolation": warn("Windows only"),
    "network": yes(note="default, host or none"),
    "no_cache_filter": yes(Shape.LIST | SCALAR, "stages to build without the cache"),
    "platforms": yes(Shape.LIST, "if there are several, only `platform` or the node's own is built, with a warning"),
    "secrets": yes(Shape.LIST | Shape.ENTRIES, "for RUN --mount=type=secret", children=BUILD_SECRET),
    "shm_size": yes(),
    "ulimits": yes(Shape.PAIRS | Shape.NAMED, "one number or soft and hard; -1: unlimited", ULIMIT),
    "ssh": yes(LABELS, "default, or ID=PATH of an agent's socket or a private key, for RUN --mount=type=ssh"),
    "privileged": yes(note="grants RUN --security=insecure, on nodes that allow it: `orchd --allow privileged`"),
    "entitlements": yes(Shape.LIST, "security.insecure is the same as privileged"),
}

FILE_USE: Final[Table] = {
    "source": yes(),
    "target": yes(note="relative to /run/secrets for secrets, and to / for configs"),
    "uid": yes(),
    "gid": yes(),
    "mode": yes(note='octal, as a number or string ("0440"); default 0444'),
}

DEPENDS_ON: Final[Table] = {
    "condition": yes(note="service_started, service_healthy, service_completed_successfully"),
    "required": yes(),
    "restart": yes(),
}

ENV_FILE: Final[Table] = {
    "path": yes(),
    "required": yes(note="false: skip the file if it is missing"),
    "format": yes(note="raw: Docker's dialect, where quotes and comments belong to the value"),
}

HEALTHCHECK: Final[Table] = {
    "test": yes(WORDS, "a string implies CMD-SHELL; a list starts with CMD, CMD-SHELL or NONE", merge=Merge.REPLACE),
    "interval": yes(),
    "timeout": yes(),
    "retries": yes(),
    "start_period": yes(),
    "start_interval": yes(),
    "disable": yes(),
}

LOGGING: Final[Table] = {
    "driver": yes(note="json-file, local, none; others fall back to json-file with a warning"),
    "options": yes(Shape.PAIRS, "max-size and max-file; others cause a warning"),
}

SERVICE_NETWORK: Final[Table] = {
    "aliases": yes(Shape.LIST),
    "ipv4_address": yes(note="requires a single replica and a network with an explicit subnet"),
    "interface_name": warn("interfaces are named eth0, eth1, … in order of network priority and name"),
    "priority": yes(),
    "driver_opts": warn("network attachments take no options"),
    "gw_priority": warn("the first network that is not internal has the default route"),
    "link_local_ips": warn("not used"),
    "mac_address": warn("orch assigns MAC addresses itself, as Swarm does"),
    "ipv6_address": yes(note="same requirements as ipv4_address"),
    "x-": accept("extension fields are ignored"),
}

PORT: Final[Table] = {
    "target": yes(),
    "published": yes(note="a port or a range; the cluster assigns one if omitted"),
    "protocol": yes(note="tcp, udp, sctp"),
    "mode": yes(note="ingress, host"),
    "host_ip": yes(note="listen only on this address or interface (such as eth1)"),
    "name": yes(),
    "app_protocol": yes(),
}

VOLUME_USE: Final[Table] = {
    "type": yes(note="volume, bind, tmpfs, image"),
    "source": yes(),
    "target": yes(note="an absolute path"),
    "read_only": yes(),
    "consistency": accept("has an effect on Docker Desktop only", SCALAR),
    "bind": yes(
        Shape.TABLE,
        children={
            "propagation": yes(note="rprivate, private, rshared, shared, rslave, slave"),
            "create_host_path": yes(note="default false, as in Swarm: a missing path fails the task"),
            "recursive": yes(note="enabled, or disabled to exclude submounts; other values are rejected"),
            "selinux": accept("no SELinux labels are set", SCALAR),
        },
    ),
    "volume": yes(
        Shape.TABLE,
        children={
            "nocopy": yes(note="a new volume stays empty"),
            "labels": yes(LABELS),
            "subpath": yes(note="an existing directory or file"),
        },
    ),
    "tmpfs": yes(Shape.TABLE, children={"size": yes(), "mode": yes(note="octal")}),
    "image": yes(Shape.TABLE, "always read-only", {"subpath": yes(note="a directory or file of the image")}),
    "cluster": never("cluster volumes (CSI) are not part of orch"),
}

UPDATE: Final[Table] = {
    "parallelism": yes(note="default 1; 0: all at once"),
    "delay": yes(),
    "failure_action": yes(note="pause, continue, rollback (a failed rollback pauses)"),
    "monitor": yes(note="default 5s"),
    "max_failure_ratio": yes(note="0 to 1"),
    "order": yes(note="stop-first, start-first"),
    "x-": accept("extension fields are ignored"),
}

LIMITS: Final[Table] = {
    "cpus": yes(note="a number or string"),
    "memory": yes(),
    "pids": yes(note="default 4096; 0 or -1: unlimited"),
}

RESERVATIONS: Final[Table] = {
    "cpus": yes(),
    "memory": yes(),
    "generic_resources": yes(
        Shape.ENTRIES,
        "nodes offer them with `orchd --generic-resource`",
        {"discrete_resource_spec": yes(Shape.TABLE, children={"kind": yes(), "value": yes()})},
    ),
    "devices": later(_GPUS),
}

DEPLOY: Final[Table] = {
    "mode": yes(note="replicated, global, replicated-job, global-job"),
    "replicas": yes(),
    "endpoint_mode": yes(note="vip, dnsrr"),
    "labels": yes(LABELS, "service labels"),
    "update_config": yes(Shape.TABLE, children=UPDATE),
    "rollback_config": yes(Shape.TABLE, children=UPDATE),
    "resources": yes(
        Shape.TABLE,
        children={
            "limits": yes(
                Shape.TABLE, "applied to running tasks; a task above the new memory limit is replaced", children=LIMITS
            ),
            "reservations": yes(
                Shape.TABLE, "capacity that the scheduler reserves for the task", children=RESERVATIONS
            ),
        },
    ),
    "restart_policy": yes(
        Shape.TABLE,
        children={
            "condition": yes(note="any, on-failure, none; always and unless-stopped are read as any, with a warning"),
            "delay": yes(note="default 5s"),
            "max_attempts": yes(),
            "window": yes(),
        },
    ),
    "placement": yes(
        Shape.TABLE,
        children={
            "constraints": yes(
                Shape.LIST,
                "== and !=; node.id, hostname, ip, role, platform.os, platform.arch, labels.*, engine.labels.*",
            ),
            "preferences": yes(Shape.ENTRIES, children={"spread": yes()}),
            "max_replicas_per_node": yes(),
        },
    ),
    "x-": accept("extension fields are ignored"),
}

X_ORCH: Final[Table] = {
    "volume": yes(note="pinned (default): tasks stay with their local volumes; any: they move, as in Swarm"),
    "max_concurrent": yes(note="how many tasks of a replicated job run at a time; default: all"),
    "userns": yes(note="same as `userns`, for files shared with other Compose tools"),
    "stop_delay": yes(note="time between leaving the load balancer and the stop signal"),
    "proxy_protocol": yes(note="v1, v2: passes the client address to tasks behind a published TCP port"),
    "disconnect_grace": yes(note="how long a node may be unreachable before its tasks are replaced"),
}

HOOK: Final[Table] = {
    "command": yes(WORDS),
    "user": yes(),
    "working_dir": yes(),
    "environment": yes(LABELS, "added to the container's environment"),
    "privileged": never("hooks run with the privileges of their container"),
}
_RATES: Final = {"path": yes(), "rate": yes(note="bytes (1mb) or operations per second")}
BLOCK_IO: Final[Table] = {
    "weight": yes(note="10 to 1000; the task reports a warning if the kernel lacks I/O weights"),
    "weight_device": yes(Shape.ENTRIES, children={"path": yes(), "weight": yes()}),
    "device_read_bps": yes(Shape.ENTRIES, children=_RATES),
    "device_read_iops": yes(Shape.ENTRIES, children=_RATES),
    "device_write_bps": yes(Shape.ENTRIES, children=_RATES),
    "device_write_iops": yes(Shape.ENTRIES, children=_RATES),
}

# ---- services ----------------------------------------------------------------------------------------
SERVICE: Final[Table] = {
    "annotations": yes(LABELS, "OCI annotations of the task"),
    "attach": accept("orch deploy shows progress, not output", SCALAR),
    "blkio_config": yes(Shape.TABLE, "devices are paths of whole disks on the node", BLOCK_IO),
    "build": yes(
        SCALAR | Shape.TABLE, "built before deploying and tagged `image`, by default <stack>_<service>:latest", BUILD
    ),
    "cap_add": yes(
        Shape.LIST,
        "with or without CAP_; ALL; dangerous ones need permission, such as `orchd --allow cap:SYS_ADMIN`",
    ),
    "cap_drop": yes(Shape.LIST, "with or without CAP_; ALL"),
    "cgroup": yes(note="private, host; host requires `orchd --allow host-cgroup`"),
    "cgroup_parent": warn("the node manages the cgroup hierarchy"),
    "cgroupns_mode": warn("obsolete; tasks have their own cgroup namespace"),
    "command": yes(WORDS, "a string is split using shell quoting; [] clears the image's CMD", merge=Merge.REPLACE),
    "configs": yes(Shape.LIST | Shape.ENTRIES, children=FILE_USE, merge=Merge.BY_TARGET),
    "container_name": warn("tasks are named by service and slot; the name becomes a network alias", SCALAR),
    "cpu_count": warn("Windows only"),
    "cpu_percent": warn("Windows only"),
    "cpu_period": yes(),
    "cpu_quota": yes(),
    "cpu_rt_period": warn("real-time groups do not exist in cgroup v2"),
    "cpu_rt_runtime": warn("real-time groups do not exist in cgroup v2"),
    "cpu_shares": yes(),
    "cpus": yes(note="same as deploy.resources.limits.cpus; conflicting values are an error"),
    "cpuset": yes(note="for example 0-3,7; a node without these CPUs rejects the task"),
    "credential_spec": warn("Windows only"),
    "depends_on": yes(
        Shape.LIST | Shape.NAMED,
        "orders starts and updates during each deploy; later failures do not block dependent services",
        DEPENDS_ON,
    ),
    "deploy": yes(Shape.TABLE, children=DEPLOY),
    "develop": accept("only used by docker compose watch"),
    "device_cgroup_rules": yes(Shape.LIST, "requires `orchd --allow device-rules`"),
    "devices": yes(
        Shape.LIST | Shape.ENTRIES,
        "host[:container[:rwm]], or a directory of devices; requires `orchd --allow device:PATH`",
        {"source": yes(), "target": yes(), "permissions": yes(note="any combination of r, w and m")},
    ),
    "dns": yes(WORDS, "replaces the node's name servers for names outside the cluster"),
    "dns_opt": yes(Shape.LIST),
    "dns_search": yes(WORDS),
    "domainname": yes(),
    "entrypoint": yes(WORDS, "drops the image's CMD as well", merge=Merge.REPLACE),
    "env_file": yes(WORDS | Shape.ENTRIES, "Compose's dialect; `format: raw` is Docker's", ENV_FILE),
    "environment": yes(LABELS, "a name without a value is read from the client's environment, if set"),
    "expose": accept("informational; all ports are open between tasks", Shape.LIST),
    "extends": yes(
        Shape.SCALAR | Shape.TABLE,
        "from the same file or another; paths are relative to the file that contains them",
        {"service": yes(), "file": yes()},
    ),
    "external_links": warn("use a shared network"),
    "extra_hosts": yes(LABELS | Shape.MULTI, "host-gateway is the node's address"),
    "gpus": later(_GPUS),
    "group_add": yes(Shape.LIST, "IDs, or names from the image's /etc/group"),
    "healthcheck": yes(Shape.TABLE, children=HEALTHCHECK),
    "hostname": yes(),
    "image": yes(note="the default tag is latest"),
    "init": yes(),
    "ipc": yes(note="private, shareable, host; host requires `orchd --allow host-ipc`"),
    "isolation": warn("Windows only"),
    "label_file": yes(WORDS),
    "labels": yes(LABELS, "container labels; use deploy.labels for service labels"),
    "links": warn("names resolve on shared networks; the alias part becomes a network alias of the target", Shape.LIST),
    "logging": yes(Shape.TABLE, children=LOGGING, merge=Merge.LOGGING),
    "mac_address": warn("orch assigns MAC addresses itself, as Swarm does"),
    "mem_limit": yes(note="same as deploy.resources.limits.memory; conflicting values are an error"),
    "mem_reservation": yes(note="same as deploy.resources.reservations.memory"),
    "mem_swappiness": warn("does not exist in cgroup v2"),
    "memswap_limit": yes(note="memory plus swap; -1: unlimited"),
    "models": never("models are not part of orch"),
    "network_mode": yes(
        note=(
            "bridge and default select the stack's default network; host requires `orchd --allow host-network`; "
            "none is loopback only; a network defined in the file is joined; service:, container: and other "
            "names are ignored with a warning, as in Swarm"
        )
    ),
    "networks": yes(Shape.LIST | Shape.NAMED, children=SERVICE_NETWORK),
    "oom_kill_disable": warn("does not exist in cgroup v2"),
    "oom_score_adj": yes(),
    "pid": yes(note="host; requires `orchd --allow host-pid`"),
    "pids_limit": yes(note="same as deploy.resources.limits.pids"),
    "platform": yes(note="os/architecture[/variant]; selects the image and restricts placement to compatible nodes"),
    "ports": yes(Shape.LIST | Shape.ENTRIES, children=PORT, merge=Merge.BY_PORT),
    "post_start": yes(Shape.ENTRIES, "run before the task counts as running; a failed hook fails the task", HOOK),
    "pre_start": later(
        "docker stack deploy rejects it too; run the command as a service, and wait for it with depends_on "
        "and condition: service_completed_successfully"
    ),
    "pre_stop": yes(Shape.ENTRIES, "run before the stop signal, within stop_grace_period", HOOK),
    "privileged": yes(note="requires `orchd --allow privileged`"),
    "profiles": yes(Shape.LIST, "the service is skipped with a warning unless --profile activates it"),
    "provider": never("providers are not part of orch"),
    "pull_policy": yes(
        note=(
            "always (checks the registry on each deploy), missing, if_not_present, never, build; others cause a warning"
        )
    ),
    "pull_refresh_after": warn("images are resolved only during a deploy"),
    "read_only": yes(),
    "restart": yes(
        note="no, always, unless-stopped (same as always), on-failure[:n]; deploy.restart_policy takes precedence"
    ),
    "runtime": warn("orch always uses its own runtime"),
    "scale": yes(note="same as deploy.replicas; conflicting values are an error"),
    "secrets": yes(Shape.LIST | Shape.ENTRIES, children=FILE_USE, merge=Merge.BY_TARGET),
    "security_opt": yes(
        Shape.LIST,
        "no-new-privileges; seccomp=unconfined or seccomp=FILE in Docker's format, on nodes that allow "
        "it: `orchd --allow seccomp`; apparmor=unconfined or apparmor=PROFILE, on nodes that allow `apparmor`; "
        "label: a warning",
    ),
    "shm_size": yes(),
    "stdin_open": yes(note="`orch attach` writes to it; without it tasks read from /dev/null"),
    "stop_grace_period": yes(note="default 10s"),
    "stop_signal": yes(),
    "storage_opt": yes(Shape.PAIRS, "`size` [limits the writable layer](runtime.md#disk-limits); others: a warning"),
    "sysctls": yes(LABELS, "namespaced sysctls only: net.*, kernel.shm*, kernel.msg*, kernel.sem, fs.mqueue.*"),
    "tmpfs": yes(WORDS, "with size, mode, uid, gid, noexec, …"),
    "tty": yes(note="allocates a terminal for `orch attach`; input also requires stdin_open"),
    "ulimits": yes(Shape.PAIRS | Shape.NAMED, "one number or soft and hard; -1: unlimited", ULIMIT),
    "use_api_socket": never("tasks have no access to the control socket"),
    "user": yes(note="uid[:gid], or names defined in the image"),
    "userns": yes(
        note="orch extension; true makes the task's root unprivileged on the node; defaults to the node's setting"
    ),
    "userns_mode": yes(note="host means `userns: false`; private and auto mean `userns: true`"),
    "uts": yes(note="host; requires `orchd --allow host-uts`"),
    "volumes": yes(Shape.LIST | Shape.ENTRIES, children=VOLUME_USE, merge=Merge.BY_TARGET),
    "volumes_from": never(
        "docker stack deploy rejects it too, as tasks may run on different nodes; share a named volume"
    ),
    "working_dir": yes(),
    "x-orch": yes(Shape.TABLE, "orch's own settings", X_ORCH),
    "x-": accept("extension fields are ignored"),
}

# ---- top level ---------------------------------------------------------------------------------------
NETWORK: Final[Table] = {
    "name": yes(),
    "external": yes(
        SCALAR | Shape.TABLE,
        "must already exist; host and none always do",
        {"name": yes(note="legacy form of `name`")},
    ),
    "driver": yes(note="overlay, macvlan, ipvlan; bridge and default are read as overlay, with a warning"),
    "driver_opts": yes(
        Shape.PAIRS,
        "mtu; cloud-metadata; overlay: encrypted, on nodes with WireGuard; "
        "macvlan and ipvlan: parent, macvlan_mode, ipvlan_mode",
    ),
    "ipam": yes(
        Shape.TABLE,
        children={
            "driver": yes(note="default"),
            "config": yes(
                Shape.ENTRIES,
                children={
                    "subnet": yes(),
                    "gateway": yes(),
                    "ip_range": yes(),
                    "aux_addresses": yes(Shape.PAIRS, "never allocated"),
                },
            ),
            "options": warn("the default IPAM driver takes no options"),
        },
    ),
    "internal": yes(),
    "attachable": yes(),
    "labels": yes(LABELS),
    "enable_ipv4": yes(note="false: with IPv6 alone"),
    "enable_ipv6": yes(note="implied by an IPv6 subnet in ipam"),
    "x-": accept("extension fields are ignored"),
}

VOLUME: Final[Table] = {
    "name": yes(),
    "external": yes(SCALAR | Shape.TABLE, "the name has no stack prefix", {"name": yes(note="legacy form of `name`")}),
    "driver": yes(note="local; others cause a warning and leave tasks pending, as in Swarm without the plugin"),
    "driver_opts": yes(
        Shape.PAIRS,
        note="type, device and o: NFS, CIFS, tmpfs, block devices, binds; see [volumes.md](volumes.md)",
    ),
    "labels": yes(LABELS),
    "x-cluster-spec": warn("cluster volumes (CSI) are not part of orch"),
    "x-": accept("extension fields are ignored"),
}

_STORED: Final[Table] = {
    "name": yes(),
    "file": yes(note="read at deploy time"),
    "environment": yes(note="read from the client's environment"),
    "external": yes(SCALAR | Shape.TABLE, "must already exist", {"name": yes(note="legacy form of `name`")}),
    "labels": yes(LABELS),
    "template_driver": yes(
        note='golang, with if but without range: {{.Service.Name}}, {{env "NAME"}}, {{secret "file"}} …'
    ),
    "x-": accept("extension fields are ignored"),
}
SECRET: Final[Table] = {
    **_STORED,
    "driver": never("secrets live in the cluster's own store"),
    "driver_opts": never("secrets live in the cluster's own store"),
}
CONFIG: Final[Table] = {**_STORED, "content": yes(note="variables are interpolated")}

TOP: Final[Table] = {
    "version": accept("all versions are treated the same", SCALAR),
    "name": yes(note="the stack's name; --stack wins"),
    "services": yes(Shape.NAMED, children=SERVICE),
    "networks": yes(Shape.NAMED, children=NETWORK),
    "volumes": yes(Shape.NAMED, children=VOLUME),
    "secrets": yes(Shape.NAMED, children=SECRET),
    "configs": yes(Shape.NAMED, children=CONFIG),
    "include": yes(
        Shape.LIST | Shape.ENTRIES,
        "local files, each with its own folder and .env",
        {
            "path": yes(WORDS, "several files are merged"),
            "project_directory": yes(note="default: the folder of the first path"),
            "env_file": yes(WORDS, "default: .env in the project directory"),
        },
    ),
    "models": never("models are not part of orch"),
    "x-": accept("extension fields are ignored"),
}


def find(table: Table, key: str) -> Attribute | None:
    """Returns the row for ``key``. Unlisted ``x-`` keys share one row."""
    return table.get(key) or (table.get("x-", _EXTENSION) if key.startswith("x-") else None)


_EXTENSION: Final = accept("extension fields are ignored")
