"""The one table of Compose attributes: what orch carries, notes, does not do yet, or never will.

The checker refuses or warns by this table, the merge of several files follows it, and the support matrix in
``docs/compose.md`` is generated from it. Sources: the Compose Specification's schema, docker/cli's stack loader.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from typing import Final, NamedTuple


class Support(enum.Enum):
    """What orch does with an attribute."""

    SUPPORTED = "supported"
    ACCEPTED = "accepted, no effect"
    WARNED = "warned about, then ignored"
    NOT_YET = "not supported yet"
    REFUSED = "refused"


class Shape(enum.Flag):
    """Which forms a value may have; several may be allowed."""

    SCALAR = enum.auto()  # one value
    LIST = enum.auto()  # a list of single values
    PAIRS = enum.auto()  # a mapping from names to single values
    TABLE = enum.auto()  # a mapping whose keys are known: ``children``
    NAMED = enum.auto()  # a mapping from names to tables (or nothing)
    ENTRIES = enum.auto()  # a list of tables
    MULTI = enum.auto()  # with PAIRS: a name may have a list of values
    ANY = enum.auto()  # not looked into


class Merge(enum.Enum):
    """How a later file's value joins an earlier one's."""

    DEFAULT = "scalars are replaced, mappings merged key by key, lists joined without doubles"
    REPLACE = "the later one replaces the earlier"
    BY_TARGET = "entries with the same target replace each other"
    BY_PORT = "entries with the same address, ports and protocol replace each other"
    LOGGING = "options merge while the driver is the same, else replaced"


class Attribute(NamedTuple):
    """One row. ``note`` is for people: what orch makes of it, or why not and what to use instead."""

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
    """A row that is supported."""
    return Attribute(Support.SUPPORTED, shape, note, children, merge)


def accept(note: str, shape: Shape = ANY) -> Attribute:
    """A row that is read and needs no action."""
    return Attribute(Support.ACCEPTED, shape, note)


def warn(note: str, shape: Shape = ANY) -> Attribute:
    """A row that is ignored, with a warning."""
    return Attribute(Support.WARNED, shape, note)


def later(note: str = "") -> Attribute:
    """A row that orch does not do yet: an error."""
    return Attribute(Support.NOT_YET, ANY, note)


def never(note: str) -> Attribute:
    """A row that orch will not do: an error."""
    return Attribute(Support.REFUSED, ANY, note)


_GPUS: Final = (
    "docker stack deploy rejects it too; use reservations.generic_resources, and list the devices in `devices`"
)

# ---- nested tables of a service ----------------------------------------------------------------------
BUILD_SECRET: Final[Table] = {
    "source": yes(),
    "target": yes(note="the id that the Dockerfile mounts it by; default the source"),
    "uid": warn("the Dockerfile's --mount says it"),
    "gid": warn("the Dockerfile's --mount says it"),
    "mode": warn("the Dockerfile's --mount says it"),
}
ULIMIT: Final[Table] = {"soft": yes(), "hard": yes()}

BUILD: Final[Table] = {
    "context": yes(note="a folder beside the stack file, with its .dockerignore, or a Git repository: URL#REF:FOLDER"),
    "dockerfile": yes(note="a path from the context, which it may leave"),
    "dockerfile_inline": yes(),
    "args": yes(LABELS, "a name without a value takes the client's"),
    "target": yes(),
    "labels": yes(LABELS),
    "no_cache": yes(),
    "tags": yes(Shape.LIST, "further names of the image"),
    "cache_from": yes(Shape.LIST, "images whose steps need not be done again; other kinds: a warning"),
    "cache_to": accept("the node's own layer cache is used"),
    "pull": yes(note="true: registries are asked for base images that are there"),
    "provenance": accept("no attestations are made"),
    "sbom": accept("no attestations are made"),
    "additional_contexts": yes(LABELS, "folders, Git URLs, service:NAME, docker-image://IMAGE"),
    "extra_hosts": yes(LABELS | Shape.MULTI, "host-gateway is 127.0.0.1, as steps run on the node's network"),
    "isolation": warn("Windows only"),
    "network": yes(note="default, host or none"),
    "no_cache_filter": yes(Shape.LIST | SCALAR, "stages whose steps are all done again"),
    "platforms": yes(Shape.LIST, "if there are several, only `platform` or the node's own is built, with a warning"),
    "secrets": yes(Shape.LIST | Shape.ENTRIES, "for RUN --mount=type=secret", children=BUILD_SECRET),
    "shm_size": yes(),
    "ulimits": yes(Shape.PAIRS | Shape.NAMED, "one number or soft and hard; -1: unlimited", ULIMIT),
    "ssh": yes(LABELS, "default, or ID=PATH of an agent's socket or a private key, for RUN --mount=type=ssh"),
    "privileged": yes(note="grants RUN --security=insecure, on nodes that allow it: `orchd --allow privileged`"),
    "entitlements": yes(Shape.LIST, "security.insecure: as privileged"),
}

FILE_USE: Final[Table] = {
    "source": yes(),
    "target": yes(note="secrets below /run/secrets unless absolute, configs below / unless absolute"),
    "uid": yes(),
    "gid": yes(),
    "mode": yes(note='octal, as a number or text ("0440"); default 0444'),
}

DEPENDS_ON: Final[Table] = {
    "condition": yes(note="service_started, service_healthy, service_completed_successfully"),
    "required": yes(),
    "restart": yes(),
}

ENV_FILE: Final[Table] = {
    "path": yes(),
    "required": yes(note="false: a missing file is no error"),
    "format": yes(note="raw: Docker's dialect, where quotes and comments belong to the value"),
}

HEALTHCHECK: Final[Table] = {
    "test": yes(WORDS, "text is CMD-SHELL; a list begins with CMD, CMD-SHELL or NONE", merge=Merge.REPLACE),
    "interval": yes(),
    "timeout": yes(),
    "retries": yes(),
    "start_period": yes(),
    "start_interval": yes(),
    "disable": yes(),
}

LOGGING: Final[Table] = {
    "driver": yes(note="json-file, local, none; another: a warning, and json-file"),
    "options": yes(Shape.PAIRS, "max-size and max-file; others: a warning"),
}

SERVICE_NETWORK: Final[Table] = {
    "aliases": yes(Shape.LIST),
    "ipv4_address": yes(note="for a service with one replica, on a network with a subnet of its own"),
    "interface_name": warn("interfaces are eth0, eth1, … by priority and name of the network"),
    "priority": yes(),
    "driver_opts": warn("attachments have no options here"),
    "gw_priority": warn("the first network that is not internal has the default route"),
    "link_local_ips": warn("not used"),
    "mac_address": warn("orch assigns MAC addresses itself, as Swarm does"),
    "ipv6_address": yes(note="as ipv4_address"),
    "x-": accept("extensions are kept out of the way"),
}

PORT: Final[Table] = {
    "target": yes(),
    "published": yes(note="a number, text or a range; left out: chosen by the cluster"),
    "protocol": yes(note="tcp, udp, sctp"),
    "mode": yes(note="ingress, host"),
    "host_ip": yes(note="answer at that address only, or at those of an interface: eth1"),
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
            "recursive": yes(note="disabled: mounts below the source are left out; enabled; others are refused"),
            "selinux": accept("no SELinux labels are set", SCALAR),
        },
    ),
    "volume": yes(
        Shape.TABLE,
        children={
            "nocopy": yes(note="a new volume stays empty"),
            "labels": yes(LABELS),
            "subpath": yes(note="a folder or file that is there already"),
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
    "x-": accept("extensions are kept out of the way"),
}

LIMITS: Final[Table] = {
    "cpus": yes(note="a number or text"),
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
    "labels": yes(LABELS, "labels of the service"),
    "update_config": yes(Shape.TABLE, children=UPDATE),
    "rollback_config": yes(Shape.TABLE, children=UPDATE),
    "resources": yes(
        Shape.TABLE,
        children={
            "limits": yes(
                Shape.TABLE, "changed on running tasks; one that holds more memory is replaced", children=LIMITS
            ),
            "reservations": yes(Shape.TABLE, "what the scheduler keeps free for the task", children=RESERVATIONS),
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
    "x-": accept("extensions are kept out of the way"),
}

X_ORCH: Final[Table] = {
    "volume": yes(note="pinned (default): tasks stay with their local volumes; any: they move, as in Swarm"),
    "max_concurrent": yes(note="how many tasks of a replicated job run at a time; default: all"),
    "userns": yes(note="as `userns`, for files that other Compose tools read too"),
    "stop_delay": yes(note="time between leaving the load balancer and the stop signal"),
    "proxy_protocol": yes(note="v1, v2: how tasks are told who calls a published TCP port"),
    "disconnect_grace": yes(note="how long a node may be away before its tasks are replaced"),
}

HOOK: Final[Table] = {
    "command": yes(WORDS),
    "user": yes(),
    "working_dir": yes(),
    "environment": yes(LABELS, "on top of the container's"),
    "privileged": never("commands have the confinement of their container"),
}
_RATES: Final = {"path": yes(), "rate": yes(note="bytes (1mb) or operations a second")}
BLOCK_IO: Final[Table] = {
    "weight": yes(note="10 to 1000; on nodes whose kernel weighs block I/O, else a warning of the task"),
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
    "blkio_config": yes(Shape.TABLE, "devices are the node's whole disks, by path", BLOCK_IO),
    "build": yes(
        SCALAR | Shape.TABLE, "the image is built first; its name is `image`, else <stack>_<service>:latest", BUILD
    ),
    "cap_add": yes(
        Shape.LIST,
        "with or without CAP_; ALL; those that lead out: on nodes with `orchd --allow cap:SYS_ADMIN`",
    ),
    "cap_drop": yes(Shape.LIST, "with or without CAP_; ALL"),
    "cgroup": yes(note="private, host; the latter on nodes that allow it: `orchd --allow host-cgroup`"),
    "cgroup_parent": warn("the node owns the tree of cgroups"),
    "cgroupns_mode": warn("an old name; tasks have a cgroup namespace of their own"),
    "command": yes(WORDS, "text is split as a shell splits words; [] empties the image's CMD", merge=Merge.REPLACE),
    "configs": yes(Shape.LIST | Shape.ENTRIES, children=FILE_USE, merge=Merge.BY_TARGET),
    "container_name": warn("tasks are named by service and slot; the name becomes a network alias", SCALAR),
    "cpu_count": warn("Windows only"),
    "cpu_percent": warn("Windows only"),
    "cpu_period": yes(),
    "cpu_quota": yes(),
    "cpu_rt_period": warn("real-time groups do not exist in cgroup v2"),
    "cpu_rt_runtime": warn("real-time groups do not exist in cgroup v2"),
    "cpu_shares": yes(),
    "cpus": yes(note="as deploy.resources.limits.cpus; two different values are an error"),
    "cpuset": yes(note="0-3,7; a node that lacks one of them refuses the task"),
    "credential_spec": warn("Windows only"),
    "depends_on": yes(
        Shape.LIST | Shape.NAMED,
        "at each deploy a service begins, or changes, when the others are far enough; later failures hold up nothing",
        DEPENDS_ON,
    ),
    "deploy": yes(Shape.TABLE, children=DEPLOY),
    "develop": accept("a developer's watch rules"),
    "device_cgroup_rules": yes(Shape.LIST, "on nodes that allow it: `orchd --allow device-rules`"),
    "devices": yes(
        Shape.LIST | Shape.ENTRIES,
        "host[:container[:rwm]], also a folder of devices; on nodes that allow it: `orchd --allow device:PATH`",
        {"source": yes(), "target": yes(), "permissions": yes(note="rwm or a part of it")},
    ),
    "dns": yes(WORDS, "asked for names that are not of the cluster, instead of the name servers of the node"),
    "dns_opt": yes(Shape.LIST),
    "dns_search": yes(WORDS),
    "domainname": yes(),
    "entrypoint": yes(WORDS, "drops the image's CMD as well", merge=Merge.REPLACE),
    "env_file": yes(WORDS | Shape.ENTRIES, "Compose's dialect; `format: raw` is Docker's", ENV_FILE),
    "environment": yes(LABELS, "a name without a value takes the client's, else stays unset"),
    "expose": accept("ports between tasks are open; documentation", Shape.LIST),
    "extends": yes(
        Shape.SCALAR | Shape.TABLE,
        "of the same file, or of another one, whose relative paths start in its own folder",
        {"service": yes(), "file": yes()},
    ),
    "external_links": warn("use a shared network"),
    "extra_hosts": yes(LABELS | Shape.MULTI, "host-gateway is the node's address"),
    "gpus": later(_GPUS),
    "group_add": yes(Shape.LIST, "numbers, or names of the image's own /etc/group"),
    "healthcheck": yes(Shape.TABLE, children=HEALTHCHECK),
    "hostname": yes(),
    "image": yes(note="without a tag: latest"),
    "init": yes(),
    "ipc": yes(note="private, shareable, host; the latter on nodes that allow it: `orchd --allow host-ipc`"),
    "isolation": warn("Windows only"),
    "label_file": yes(WORDS),
    "labels": yes(LABELS, "labels of the container; deploy.labels are the service's"),
    "links": warn("names resolve on shared networks; the alias part becomes a network alias of the target", Shape.LIST),
    "logging": yes(Shape.TABLE, children=LOGGING, merge=Merge.LOGGING),
    "mac_address": warn("orch assigns MAC addresses itself, as Swarm does"),
    "mem_limit": yes(note="as deploy.resources.limits.memory; two different values are an error"),
    "mem_reservation": yes(note="as deploy.resources.reservations.memory"),
    "mem_swappiness": warn("does not exist in cgroup v2"),
    "memswap_limit": yes(note="memory plus swap; -1: unlimited"),
    "models": never("models are not part of orch"),
    "network_mode": yes(
        note="bridge and default: the stack's default network; host: on nodes that allow it "
        "(`orchd --allow host-network`); none: loopback alone; the name of a network in the file: that network; "
        "service:, container: and other names: ignored with a warning, as in Swarm"
    ),
    "networks": yes(Shape.LIST | Shape.NAMED, children=SERVICE_NETWORK),
    "oom_kill_disable": warn("does not exist in cgroup v2"),
    "oom_score_adj": yes(),
    "pid": yes(note="host, on nodes that allow it: `orchd --allow host-pid`"),
    "pids_limit": yes(note="as deploy.resources.limits.pids"),
    "platform": yes(note="os/architecture[/variant]: the image to pull or build; tasks go to nodes that run it"),
    "ports": yes(Shape.LIST | Shape.ENTRIES, children=PORT, merge=Merge.BY_PORT),
    "post_start": yes(Shape.ENTRIES, "run before the task counts as running; one that fails ends it", HOOK),
    "pre_start": later(
        "docker stack deploy rejects it too; run the command as a service, and wait for it with depends_on "
        "and condition: service_completed_successfully"
    ),
    "pre_stop": yes(Shape.ENTRIES, "run before the stop signal, within stop_grace_period", HOOK),
    "privileged": yes(note="on nodes that allow it: `orchd --allow privileged`"),
    "profiles": yes(Shape.LIST, "without --profile such services are left out, with a note"),
    "provider": never("providers are not part of orch"),
    "pull_policy": yes(
        note="always (each deploy asks the registry), missing, if_not_present, never, build; the others: a warning"
    ),
    "pull_refresh_after": warn("images are looked up at each deploy, never in between"),
    "read_only": yes(),
    "restart": yes(note="no: none, always and unless-stopped: any, on-failure[:n]; deploy.restart_policy wins"),
    "runtime": warn("orch has one runtime, its own"),
    "scale": yes(note="as deploy.replicas; two different values are an error"),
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
    "sysctls": yes(LABELS, "the namespaced ones: net.*, kernel.shm*, kernel.msg*, kernel.sem, fs.mqueue.*"),
    "tmpfs": yes(WORDS, "with size, mode, uid, gid, noexec, …"),
    "tty": yes(note="a terminal of the task's own; `orch attach` shows it, and with stdin_open types on it"),
    "ulimits": yes(Shape.PAIRS | Shape.NAMED, "one number or soft and hard; -1: unlimited", ULIMIT),
    "use_api_socket": never("tasks have no access to the control socket"),
    "user": yes(note="uid[:gid] or names of the image"),
    "userns": yes(note="orch's own; true: root in the task is unprivileged on the node; default: the node's setting"),
    "userns_mode": yes(note="host: as `userns: false`; private, auto: as `userns: true`"),
    "uts": yes(note="host, on nodes that allow it: `orchd --allow host-uts`"),
    "volumes": yes(Shape.LIST | Shape.ENTRIES, children=VOLUME_USE, merge=Merge.BY_TARGET),
    "volumes_from": never(
        "docker stack deploy rejects it too, as tasks may run on different nodes; share a named volume"
    ),
    "working_dir": yes(),
    "x-orch": yes(Shape.TABLE, "orch's own settings", X_ORCH),
    "x-": accept("extensions are kept out of the way"),
}

# ---- top level ---------------------------------------------------------------------------------------
NETWORK: Final[Table] = {
    "name": yes(),
    "external": yes(
        SCALAR | Shape.TABLE,
        "must exist already; host and none are there always",
        {"name": yes(note="an old form of `name`")},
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
                    "aux_addresses": yes(Shape.PAIRS, "kept free"),
                },
            ),
            "options": warn("there are none"),
        },
    ),
    "internal": yes(),
    "attachable": yes(),
    "labels": yes(LABELS),
    "enable_ipv4": yes(note="false: with IPv6 alone"),
    "enable_ipv6": yes(note="an IPv6 subnet in ipam means it too"),
    "x-": accept("extensions are kept out of the way"),
}

VOLUME: Final[Table] = {
    "name": yes(),
    "external": yes(SCALAR | Shape.TABLE, "kept under its own name", {"name": yes(note="an old form of `name`")}),
    "driver": yes(note="local; with any other, a warning, and tasks stay pending as in Swarm without the plugin"),
    "driver_opts": yes(
        Shape.PAIRS,
        note="type, device and o: NFS, CIFS, tmpfs, block devices, binds; see [volumes.md](volumes.md)",
    ),
    "labels": yes(LABELS),
    "x-cluster-spec": warn("cluster volumes (CSI) are not part of orch"),
    "x-": accept("extensions are kept out of the way"),
}

_STORED: Final[Table] = {
    "name": yes(),
    "file": yes(note="read at deploy"),
    "environment": yes(note="a variable of the client"),
    "external": yes(SCALAR | Shape.TABLE, "must exist already", {"name": yes(note="an old form of `name`")}),
    "labels": yes(LABELS),
    "template_driver": yes(
        note='golang, with if but without range: {{.Service.Name}}, {{env "NAME"}}, {{secret "file"}} …'
    ),
    "x-": accept("extensions are kept out of the way"),
}
SECRET: Final[Table] = {
    **_STORED,
    "driver": never("secrets live in the cluster's own store"),
    "driver_opts": never("secrets live in the cluster's own store"),
}
CONFIG: Final[Table] = {**_STORED, "content": yes(note="with variables replaced")}

TOP: Final[Table] = {
    "version": accept("any version is read alike", SCALAR),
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
    "x-": accept("extensions are kept out of the way"),
}


def find(table: Table, key: str) -> Attribute | None:
    """The row for ``key``; keys that begin with ``x-`` share one."""
    return table.get(key) or (table.get("x-", _EXTENSION) if key.startswith("x-") else None)


_EXTENSION: Final = accept("extensions are kept out of the way")
