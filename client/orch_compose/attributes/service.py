"""The tables of a service's Compose attributes, with the allowed YAML types and orch's level of support for each."""

from typing import Final

from orch_compose.attributes.deploy import DEPLOY, DEVICE_REQUEST
from orch_compose.attributes.from_settings import X_ORCH
from orch_compose.schema import (
    EXTENSION,
    LABELS,
    SCALAR,
    STRING_OR_LIST,
    Merge,
    Shape,
    Table,
    accept,
    reject,
    supported,
    warn,
)

# ---- nested tables of a service ----------------------------------------------------------------------
BUILD_SECRET: Final[Table] = {
    "source": supported(),
    "target": supported(note="the ID used in the Dockerfile; defaults to the source"),
    "uid": warn("set it with --mount in the Dockerfile"),
    "gid": warn("set it with --mount in the Dockerfile"),
    "mode": warn("set it with --mount in the Dockerfile"),
}
ULIMIT: Final[Table] = {"soft": supported(), "hard": supported()}

BUILD: Final[Table] = {
    "context": supported(
        note="a directory relative to the stack file (.dockerignore applies), or a Git repository: URL#REF:DIR"
    ),
    "dockerfile": supported(note="relative to the context; may be outside it"),
    "dockerfile_inline": supported(),
    "args": supported(LABELS, "a name without a value is read from the client's environment"),
    "target": supported(),
    "labels": supported(LABELS),
    "no_cache": supported(),
    "tags": supported(Shape.LIST, "additional image names"),
    "cache_from": supported(Shape.LIST, "shared caches in a registry, and images; other types cause a warning"),
    "cache_to": supported(Shape.LIST, "writes every stage to a registry; other types cause a warning"),
    "pull": supported(note="true: check the registry even if a base image is present"),
    "provenance": accept("orch does not generate attestations"),
    "sbom": accept("orch does not generate attestations"),
    "additional_contexts": supported(LABELS, "directories, Git URLs, service:NAME, docker-image://IMAGE"),
    "extra_hosts": supported(LABELS | Shape.MULTI, "host-gateway is the node's address"),
    "isolation": warn("Windows only"),
    "network": supported(note="default, host or none"),
    "no_cache_filter": supported(Shape.LIST | SCALAR, "stages to build without the cache"),
    "platforms": supported(
        Shape.LIST, "if there are several, only `platform` or the node's own is built, with a warning"
    ),
    "secrets": supported(Shape.LIST | Shape.ENTRIES, "for RUN --mount=type=secret", children=BUILD_SECRET),
    "shm_size": supported(),
    "ulimits": supported(Shape.PAIRS | Shape.NAMED, "one number or soft and hard; -1: unlimited", ULIMIT),
    "ssh": supported(LABELS, "default, or ID=PATH of an agent's socket or a private key, for RUN --mount=type=ssh"),
    "privileged": supported(note="permits RUN --security=insecure; only for administrators"),
    "entitlements": supported(Shape.LIST, "security.insecure is the same as privileged"),
}

FILE_REFERENCE: Final[Table] = {
    "source": supported(),
    "target": supported(note="relative to /run/secrets for secrets, and to / for configs"),
    "uid": supported(),
    "gid": supported(),
    "mode": supported(note='octal, as a number or string ("0440"); default 0444'),
}

DEPENDS_ON: Final[Table] = {
    "condition": supported(note="service_started, service_healthy, service_completed_successfully"),
    "required": supported(),
    "restart": supported(),
}

ENV_FILE: Final[Table] = {
    "path": supported(),
    "required": supported(note="false: skip the file if it is missing"),
    "format": supported(note="raw: Docker's dialect, where quotes and comments belong to the value"),
}

HEALTHCHECK: Final[Table] = {
    "test": supported(
        STRING_OR_LIST, "a string implies CMD-SHELL; a list starts with CMD, CMD-SHELL or NONE", merge=Merge.REPLACE
    ),
    "interval": supported(),
    "timeout": supported(),
    "retries": supported(),
    "start_period": supported(),
    "start_interval": supported(),
    "disable": supported(),
}

LOGGING: Final[Table] = {
    "driver": supported(note="json-file, local, journald, none; others fall back to json-file with a warning"),
    "options": supported(Shape.PAIRS, "max-size, max-file and, for journald, tag; others cause a warning"),
}

SERVICE_NETWORK: Final[Table] = {
    "aliases": supported(Shape.LIST),
    "ipv4_address": supported(note="requires a single replica and a network with an explicit subnet"),
    "interface_name": warn("interfaces are named eth0, eth1, … in order of network priority and name"),
    "priority": supported(),
    "driver_opts": warn("network attachments take no options"),
    "gw_priority": warn("the first network that is not internal has the default route"),
    "link_local_ips": warn("not used"),
    "mac_address": warn("orch assigns MAC addresses itself, as Swarm does"),
    "ipv6_address": supported(note="same requirements as ipv4_address"),
    "x-": EXTENSION,
}

PORT: Final[Table] = {
    "target": supported(),
    "published": supported(note="a port or a range; the cluster assigns one if omitted"),
    "protocol": supported(note="tcp, udp, sctp"),
    "mode": supported(note="ingress, host"),
    "host_ip": supported(note="listen only on this address or interface (such as eth1)"),
    "name": supported(),
    "app_protocol": supported(),
}

MOUNT: Final[Table] = {
    "type": supported(note="volume, bind, tmpfs, image"),
    "source": supported(),
    "target": supported(note="an absolute path"),
    "read_only": supported(),
    "consistency": accept("has an effect on Docker Desktop only", SCALAR),
    "bind": supported(
        Shape.TABLE,
        children={
            "propagation": supported(note="rprivate, private, rshared, shared, rslave, slave"),
            "create_host_path": supported(
                note="default false; the short syntax creates the path if only one node qualifies"
            ),
            "recursive": supported(note="enabled, or disabled to exclude submounts; other values are rejected"),
            "selinux": accept("no SELinux labels are set", SCALAR),
        },
    ),
    "volume": supported(
        Shape.TABLE,
        children={
            "nocopy": supported(note="a new volume stays empty"),
            "labels": supported(LABELS),
            "subpath": supported(note="an existing directory or file"),
        },
    ),
    "tmpfs": supported(Shape.TABLE, children={"size": supported(), "mode": supported(note="octal")}),
    "image": supported(
        Shape.TABLE, "always read-only", {"subpath": supported(note="a directory or file of the image")}
    ),
    "cluster": reject("cluster volumes (CSI) are not part of orch"),
}

HOOK: Final[Table] = {
    "command": supported(STRING_OR_LIST),
    "user": supported(),
    "working_dir": supported(),
    "environment": supported(LABELS, "added to the container's environment"),
    "privileged": reject("hooks run with the privileges of their container"),
}
_RATES: Final = {"path": supported(), "rate": supported(note="bytes (1mb) or operations per second")}
BLOCK_IO: Final[Table] = {
    "weight": supported(note="10 to 1000; the task reports a warning if the kernel lacks I/O weights"),
    "weight_device": supported(Shape.ENTRIES, children={"path": supported(), "weight": supported()}),
    "device_read_bps": supported(Shape.ENTRIES, children=_RATES),
    "device_read_iops": supported(Shape.ENTRIES, children=_RATES),
    "device_write_bps": supported(Shape.ENTRIES, children=_RATES),
    "device_write_iops": supported(Shape.ENTRIES, children=_RATES),
}

# ---- services ----------------------------------------------------------------------------------------
SERVICE: Final[Table] = {
    "annotations": supported(LABELS, "OCI annotations of the task"),
    "attach": accept("orch deploy shows progress, not output", SCALAR),
    "blkio_config": supported(Shape.TABLE, "devices are paths of whole disks on the node", BLOCK_IO),
    "build": supported(
        SCALAR | Shape.TABLE, "built before deploying and tagged `image`, by default <stack>_<service>:latest", BUILD
    ),
    "cap_add": supported(
        Shape.LIST,
        "with or without CAP_; ALL; dangerous ones need a privilege, such as `cap:SYS_ADMIN`",
    ),
    "cap_drop": supported(Shape.LIST, "with or without CAP_; ALL"),
    "cgroup": supported(note="private, host; host needs the privilege `host-cgroup`"),
    "cgroup_parent": warn("the node manages the cgroup hierarchy"),
    "cgroupns_mode": warn("obsolete; tasks have their own cgroup namespace"),
    "command": supported(
        STRING_OR_LIST, "a string is split using shell quoting; [] clears the image's CMD", merge=Merge.REPLACE
    ),
    "configs": supported(Shape.LIST | Shape.ENTRIES, children=FILE_REFERENCE, merge=Merge.BY_TARGET),
    "container_name": supported(note="as a network alias; tasks are named by service and slot"),
    "cpu_count": warn("Windows only"),
    "cpu_percent": warn("Windows only"),
    "cpu_period": supported(),
    "cpu_quota": supported(),
    "cpu_rt_period": warn("real-time groups do not exist in cgroup v2"),
    "cpu_rt_runtime": warn("real-time groups do not exist in cgroup v2"),
    "cpu_shares": supported(),
    "cpus": supported(note="same as deploy.resources.limits.cpus; conflicting values are an error"),
    "cpuset": supported(note="for example 0-3,7; a node without these CPUs rejects the task"),
    "credential_spec": warn("Windows only"),
    "depends_on": supported(
        Shape.LIST | Shape.NAMED,
        "orders starts and updates during each deploy; later failures do not block dependent services",
        DEPENDS_ON,
    ),
    "deploy": supported(Shape.TABLE, children=DEPLOY),
    "develop": accept("only used by docker compose watch"),
    "device_cgroup_rules": supported(Shape.LIST, "needs the privilege `device-rules`"),
    "devices": supported(
        Shape.LIST | Shape.ENTRIES,
        "host[:container[:rwm]] or a directory of devices, with the privilege `device:PATH`; or a CDI device, "
        "vendor.com/class=name",
        {"source": supported(), "target": supported(), "permissions": supported(note="any combination of r, w and m")},
    ),
    "dns": supported(STRING_OR_LIST, "replaces the node's name servers for names outside the cluster"),
    "dns_opt": supported(Shape.LIST),
    "dns_search": supported(STRING_OR_LIST),
    "domainname": supported(),
    "entrypoint": supported(STRING_OR_LIST, "drops the image's CMD as well", merge=Merge.REPLACE),
    "env_file": supported(STRING_OR_LIST | Shape.ENTRIES, "Compose's dialect; `format: raw` is Docker's", ENV_FILE),
    "environment": supported(LABELS, "a name without a value is read from the client's environment, if set"),
    "expose": supported(Shape.LIST, "the default port of routes; all ports are open between tasks"),
    "extends": supported(
        Shape.SCALAR | Shape.TABLE,
        "from the same file or another; paths are relative to the file that contains them",
        {"service": supported(), "file": supported()},
    ),
    "external_links": warn("use a shared network"),
    "extra_hosts": supported(LABELS | Shape.MULTI, "host-gateway is the node's address"),
    "gpus": supported(
        Shape.SCALAR | Shape.ENTRIES, "`all`, a number or a list; needs the privilege `gpus`", DEVICE_REQUEST
    ),
    "group_add": supported(Shape.LIST, "IDs, or names from the image's /etc/group"),
    "healthcheck": supported(Shape.TABLE, children=HEALTHCHECK),
    "hostname": supported(),
    "image": supported(note="the default tag is latest"),
    "init": supported(),
    "ipc": supported(note="private, shareable, host; host needs the privilege `host-ipc`"),
    "isolation": warn("Windows only"),
    "label_file": supported(STRING_OR_LIST),
    "labels": supported(LABELS, "container labels; use deploy.labels for service labels"),
    "links": warn("names resolve on shared networks; the alias part becomes a network alias of the target", Shape.LIST),
    "logging": supported(Shape.TABLE, children=LOGGING, merge=Merge.LOGGING),
    "mac_address": warn("orch assigns MAC addresses itself, as Swarm does"),
    "mem_limit": supported(note="same as deploy.resources.limits.memory; conflicting values are an error"),
    "mem_reservation": supported(note="same as deploy.resources.reservations.memory"),
    "mem_swappiness": warn("does not exist in cgroup v2"),
    "memswap_limit": supported(note="memory plus swap; -1: unlimited"),
    "models": reject("models are not part of orch"),
    "network_mode": supported(
        note=(
            "bridge and default select the stack's default network; host needs the privilege `host-network`; "
            "none is loopback only; a network defined in the file is joined; service:NAME makes a "
            "[sidecar](../guides/sidecars.md); container:NAME is refused; other names are ignored with a warning"
        )
    ),
    "networks": supported(Shape.LIST | Shape.NAMED, children=SERVICE_NETWORK),
    "oom_kill_disable": warn("does not exist in cgroup v2"),
    "oom_score_adj": supported(),
    "pid": supported(note="host; needs the privilege `host-pid`"),
    "pids_limit": supported(note="same as deploy.resources.limits.pids"),
    "platform": supported(
        note="os/architecture[/variant]; selects the image and restricts placement to compatible nodes"
    ),
    "ports": supported(Shape.LIST | Shape.ENTRIES, children=PORT, merge=Merge.BY_PORT),
    "post_start": supported(Shape.ENTRIES, "run before the task counts as running; a failed hook fails the task", HOOK),
    "pre_start": reject(
        "run the command as a job (deploy.mode: replicated-job), and wait for it with depends_on "
        "and condition: service_completed_successfully"
    ),
    "pre_stop": supported(Shape.ENTRIES, "run before the stop signal, within stop_grace_period", HOOK),
    "privileged": supported(note="needs the privilege `privileged`"),
    "profiles": supported(
        Shape.LIST, "the service is skipped with a warning unless --profile or COMPOSE_PROFILES activates it"
    ),
    "provider": reject("providers are not part of orch"),
    "pull_policy": supported(
        note=(
            "always (checks the registry on each deploy), missing, if_not_present, never, build; others cause a warning"
        )
    ),
    "pull_refresh_after": warn("images are resolved only during a deploy"),
    "read_only": supported(),
    "restart": supported(
        note="no, always, unless-stopped (same as always), on-failure[:n]; deploy.restart_policy takes precedence; "
        "the default is on-failure without deploy, routes and ports, and otherwise always"
    ),
    "runtime": warn("orch always uses its own runtime"),
    "scale": supported(note="same as deploy.replicas; conflicting values are an error"),
    "secrets": supported(Shape.LIST | Shape.ENTRIES, children=FILE_REFERENCE, merge=Merge.BY_TARGET),
    "security_opt": supported(
        Shape.LIST,
        "no-new-privileges; seccomp=unconfined or seccomp=FILE in Docker's format, with the privilege "
        "`seccomp`; apparmor=unconfined or apparmor=PROFILE, with the privilege `apparmor`; "
        "label: a warning",
    ),
    "shm_size": supported(),
    "stdin_open": supported(note="`orch attach` writes to it; without it tasks read from /dev/null"),
    "stop_grace_period": supported(note="default 10s"),
    "stop_signal": supported(),
    "storage_opt": supported(
        Shape.PAIRS, "`size` [limits the writable layer](containers.md#disk-limits); others: a warning"
    ),
    "sysctls": supported(LABELS, "namespaced sysctls only: net.*, kernel.shm*, kernel.msg*, kernel.sem, fs.mqueue.*"),
    "tmpfs": supported(STRING_OR_LIST, "with size, mode, uid, gid, noexec, …"),
    "tty": supported(note="allocates a terminal for `orch attach`; input also requires stdin_open"),
    "ulimits": supported(Shape.PAIRS | Shape.NAMED, "one number or soft and hard; -1: unlimited", ULIMIT),
    "use_api_socket": reject("mount /var/run/docker.sock, and set its role with x-orch.docker_api"),
    "user": supported(note="uid[:gid], or names defined in the image"),
    "userns": supported(
        note="orch extension; true makes the task's root unprivileged on the node; "
        "defaults to the team's or the node's setting"
    ),
    "userns_mode": supported(note="host means `userns: false`; private and auto mean `userns: true`"),
    "uts": supported(note="host; needs the privilege `host-uts`"),
    "volumes": supported(Shape.LIST | Shape.ENTRIES, children=MOUNT, merge=Merge.BY_TARGET),
    "volumes_from": reject(
        "docker stack deploy rejects it too, as tasks may run on different nodes; share a named volume"
    ),
    "working_dir": supported(),
    "x-orch": supported(Shape.TABLE, "see [x-orch](x-orch.md)", X_ORCH),
    "x-": EXTENSION,
}
