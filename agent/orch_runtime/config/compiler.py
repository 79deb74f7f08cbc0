"""Validates a container's settings and compiles them into a plan, the form that the supervisor executes.

The supervisor executes a plan as root without checking it again, so any setting that could affect the host must be
refused here.
"""

from __future__ import annotations

import marshal
import re
from collections.abc import Sequence

from orch_runtime.config.checks import check_count, check_no_nul, check_range, normal_path
from orch_runtime.config.container import SHAREABLE_NAMESPACES, ContainerConfig
from orch_runtime.config.defaults import DEFAULT_SYSCTLS
from orch_runtime.config.devices import MAX_DEVICES, check_device_rules, device_plan
from orch_runtime.config.mounts import MountLayout, mount_plan, split_stage
from orch_runtime.config.process import process_plan
from orch_runtime.config.resources import check_limits
from orch_runtime.errors import InvalidConfig
from orch_runtime.plan import BindRootfs, HookPlan, LogOptions, LogPlan, OverlayRootfs, Plan, RootfsPlan

MAX_PLAN_BYTES = 1 << 20
_MAX_MOUNTS = 1024
_CONTAINER_ID = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.+-]{0,127}")
# Sysctls that the IPC namespace isolates from the host (OCI config-linux, "Sysctl").
_IPC_SYSCTLS = {"kernel.msgmax", "kernel.msgmnb", "kernel.msgmni", "kernel.sem", "kernel.shmall", "kernel.shmmax",
                "kernel.shmmni", "kernel.shm_rmid_forced"}  # fmt: skip


def _rootfs(rootfs: OverlayRootfs | BindRootfs, *, readonly: bool) -> RootfsPlan:
    plan: RootfsPlan = {"kind": "bind", "lower": [], "upper": "", "work": "", "path": "", "readonly": readonly}
    if isinstance(rootfs, BindRootfs):
        plan["path"] = normal_path("rootfs.path", rootfs.path)
        return plan
    plan["kind"] = "overlay"
    if not rootfs.lower:
        raise InvalidConfig("rootfs.lower", "needs at least one layer")
    if len(rootfs.lower) > 500:
        raise InvalidConfig("rootfs.lower", f"has {len(rootfs.lower)} layers; overlayfs allows 500")
    plan["lower"] = [normal_path("rootfs.lower", path) for path in rootfs.lower]
    plan["upper"] = normal_path("rootfs.upper", rootfs.upper)
    plan["work"] = normal_path("rootfs.work", rootfs.work)
    for path in [*plan["lower"], plan["upper"], plan["work"]]:
        if set(path) & set(":,\\"):
            raise InvalidConfig(
                "rootfs", f"{path!r} contains ':', ',' or a backslash, which overlayfs options do not allow"
            )
    return plan


def _check_names(config: ContainerConfig, container_id: str) -> None:
    if not _CONTAINER_ID.fullmatch(container_id):  # The ID is used as a file name.
        raise InvalidConfig(
            "container id",
            f"{container_id!r} must be 1 to 128 letters, digits, or _ . + -, and start with a letter or digit",
        )
    for where, name in (("hostname", config.hostname), ("domainname", config.domainname)):
        check_no_nul(where, name)
        if name and "uts" in config.shared_namespaces:
            raise InvalidConfig(where, "would change the host: the container has no uts namespace of its own")
        if len(name) > 64:
            raise InvalidConfig(where, "exceeds the kernel's limit of 64 characters")


def _network_mode(config: ContainerConfig, netns_path: str | None) -> str:
    if netns_path:
        return "path"
    return "host" if config.host_network else "new"


def _namespace_of_sysctl(name: str) -> str | None:
    if name.startswith("net."):
        return "network"
    if name in _IPC_SYSCTLS or name.startswith("fs.mqueue."):
        return "ipc"
    if name in ("kernel.domainname", "kernel.hostname"):
        return "uts"
    return None


def _sysctls(config: ContainerConfig, network_mode: str) -> list[list[str]]:
    """Validates a container's sysctls, and returns each as [path below /proc/sys, value].

    Raises InvalidConfig for a sysctl that would affect the host, because it is not namespaced or the container shares
    that namespace with the host.
    """
    settings = config.sysctls
    if settings is None:
        settings = {} if config.host_network else DEFAULT_SYSCTLS
    shared = set(config.shared_namespaces)
    if network_mode == "host":
        shared.add("network")
    sysctls = []
    for name, value in settings.items():
        where = f"sysctl {name}"
        path = name if "/" in name else name.replace(".", "/")
        namespace = _namespace_of_sysctl(name)
        if namespace is None or ".." in path.split("/"):
            raise InvalidConfig(where, "is not namespaced, so it cannot be set for one container")
        if namespace in shared:
            raise InvalidConfig(where, f"would change the host: the container has no {namespace} namespace of its own")
        sysctls.append([path, value])
    return sysctls


def _mount_layout(config: ContainerConfig) -> MountLayout:
    check_count("mounts", config.mounts, _MAX_MOUNTS)
    mounts = [mount_plan(mount) for mount in config.mounts]
    if not config.user_namespace and any(mount["idmap"] for mount in mounts):
        raise InvalidConfig("mounts", "the option ridmap needs a user namespace")
    masked = [normal_path("masked path", path) for path in config.masked_paths]
    readonly = [normal_path("read-only path", path) for path in config.readonly_paths]
    return split_stage(mounts, masked, readonly)


def _log(log: LogOptions) -> LogPlan:
    path = normal_path("log.path", log.path)
    return {"path": path, "max_bytes": log.max_bytes, "max_files": log.max_files, "journal": log.journal}


def checked_hook(hook: HookPlan) -> HookPlan:
    """Validates an OCI hook and returns a copy with a normalised path. Raises InvalidConfig if it is invalid.

    If the hook has no `args`, its path is used as argv[0].
    """
    where = f"hook {hook['path']}"
    path = normal_path(where, hook["path"])
    check_no_nul(where, *hook["args"], *hook["env"])
    check_range(f"timeout of {where}", hook["timeout_s"], 1, 3600)
    return {**hook, "path": path, "args": hook["args"] or [path]}


def compile_config(
    config: ContainerConfig,
    *,
    rootfs: OverlayRootfs | BindRootfs,
    container_id: str,
    log: LogOptions | None = None,
    netns_path: str | None = None,
    user: str | None = None,
    init: bool = False,
    stdin: bool = False,
    groups: Sequence[str] = (),
) -> Plan:
    """Validates a container's settings and returns its plan, the resolved configuration that the supervisor runs.

    Args:
        config: The container's settings.
        rootfs: The container's root file system.
        container_id: The container's ID.
        log: The log file. Without it, output goes to /dev/null unless the request supplies descriptors or clients can
            attach.
        netns_path: A network namespace to join.
        user: "user" or "user:group", by name or number. It is resolved in the container. The default is root.
        init: Whether to run an init process as PID 1 that reaps zombies.
        stdin: Whether to keep standard input open for attached clients.
        groups: Supplementary group names, resolved in the container.

    Raises:
        InvalidConfig: A setting is invalid or unsupported.
    """
    _check_names(config, container_id)
    check_limits(config.limits)
    check_count("devices", config.devices, MAX_DEVICES)
    check_device_rules(config.device_rules)
    if config.oom_score_adj is not None:
        check_range("oom_score_adj", config.oom_score_adj, -1000, 1000)
    network_mode = _network_mode(config, netns_path)
    layout = _mount_layout(config)
    plan: Plan = {
        "id": container_id,
        "annotations": dict(config.annotations),
        "rootfs": _rootfs(rootfs, readonly=config.readonly_rootfs),
        "hostname": config.hostname,
        "domainname": config.domainname,
        "network": network_mode,
        "netns_path": normal_path("netns_path", netns_path) if netns_path else "",
        "stage": layout.stages,
        "stage_key": layout.stage_key(),
        "mounts": layout.mounts,
        "masked": layout.masked,
        "readonly": layout.readonly,
        "devices": [device_plan(node) for node in config.devices],
        "sysctls": _sysctls(config, network_mode),
        "process": process_plan(config, user or "", groups),
        "oom_score_adj": config.oom_score_adj,
        "init": init,
        "shared": [kind for kind in SHAREABLE_NAMESPACES if kind in config.shared_namespaces],
        "terminal": config.terminal,
        "stdin": stdin,
        "stdin_closable": False,
        "attachable": False,
        "limits": {**config.limits, "devices": list(config.device_rules)},
        "log": _log(log) if log else None,
    }
    if config.create_hooks:
        plan["hooks"] = [checked_hook(hook) for hook in config.create_hooks]
    if config.start_hooks:
        plan["start_hooks"] = [checked_hook(hook) for hook in config.start_hooks]
    size = len(marshal.dumps(plan, 2))  # type: ignore[arg-type]  # a TypedDict is a dict
    if size > MAX_PLAN_BYTES:
        raise InvalidConfig(
            "config", f"produces a plan of {size} bytes; the limit is {MAX_PLAN_BYTES}: shorten args and env"
        )
    return plan
