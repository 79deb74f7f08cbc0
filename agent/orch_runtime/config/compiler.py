"""Compiles an OCI config.json into a plan.

Unsupported features such as most hooks, SELinux labels and shared propagation are rejected, never silently ignored.
"""

from __future__ import annotations

import base64
import marshal
from collections.abc import Mapping, Sequence

from orch_runtime.config.cache import cached
from orch_runtime.config.mounts import read_mount, split_stage
from orch_runtime.config.parts import (
    check_id,
    normal_path,
    read_capabilities,
    read_devices,
    read_hook,
    read_id_maps,
    read_rlimits,
    read_sysctls,
    read_user,
)
from orch_runtime.config.reader import ConfigReader
from orch_runtime.config.resources import read_limits
from orch_runtime.config.seccomp import compile_filter
from orch_runtime.errors import InvalidConfig
from orch_runtime.plan import (
    BindRootfs,
    FilterPlan,
    IdRange,
    LogOptions,
    MountPlan,
    OverlayRootfs,
    Plan,
    ProcessPlan,
    RootfsPlan,
)

MAX_PLAN_BYTES = 1 << 20


def _rootfs(rootfs: OverlayRootfs | BindRootfs, *, readonly: bool) -> RootfsPlan:
    plan: RootfsPlan = {"kind": "bind", "lower": [], "upper": "", "work": "", "path": "", "readonly": readonly}
    if isinstance(rootfs, BindRootfs):
        plan["path"] = normal_path(rootfs.path, "rootfs.path")
        return plan
    plan["kind"] = "overlay"
    if not rootfs.lower:
        raise InvalidConfig("rootfs.lower", "needs at least one layer")
    if len(rootfs.lower) > 500:
        raise InvalidConfig("rootfs.lower", f"has {len(rootfs.lower)} layers; overlayfs allows 500")
    plan["lower"] = [normal_path(path, f"rootfs.lower[{n}]") for n, path in enumerate(rootfs.lower)]
    plan["upper"] = normal_path(rootfs.upper, "rootfs.upper")
    plan["work"] = normal_path(rootfs.work, "rootfs.work")
    for path in [*plan["lower"], plan["upper"], plan["work"]]:
        if set(path) & set(":,\\"):
            raise InvalidConfig(
                "rootfs", f"{path!r} contains ':', ',' or a backslash, which overlayfs options do not allow"
            )
    return plan


def _terminal(process: ConfigReader) -> list[int] | None:
    """Returns the terminal size as [rows, columns], or None if the process has no terminal."""
    size = process.reader("consoleSize")
    rows, columns = (size.integer(key, 0, 65535, 0) for key in ("height", "width"))
    size.finish()
    return [rows, columns] if process.boolean("terminal") else None


def _read_process(process: ConfigReader, user: str | None) -> tuple[ProcessPlan, int | None]:
    """Reads `process`, except for its terminal settings, and returns its plan and oomScoreAdj."""
    args = process.texts("args", 65536)
    if not args or not args[0]:
        raise process.fail("args", "must name a program")
    env = process.texts("env", 65536)
    for position, entry in enumerate(env):
        if "=" not in entry or entry.startswith("="):
            raise process.fail(f"env[{position}]", "must have the form NAME=value")
    source = process.reader("capabilities")
    masks = cached("capabilities", source.raw, lambda: read_capabilities(source))
    plan: ProcessPlan = {
        "args": args,
        "env": env,
        "cwd": normal_path(process.text("cwd", "/"), process.where("cwd")),
        "user": read_user(process, user),
        "capabilities": {
            "bounding": masks["bounding"],
            "effective": masks["effective"],
            "permitted": masks["permitted"],
            "inheritable": masks["inheritable"],
            "ambient": masks["ambient"],
        },
        "no_new_privileges": process.boolean("noNewPrivileges"),
        "rlimits": read_rlimits(process),
        "seccomp": None,
    }
    if profile := process.text("apparmorProfile", ""):
        plan["apparmor"] = profile
    oom_score_adj = process.integer("oomScoreAdj", -1000, 1000) if process.has("oomScoreAdj") else None
    process.finish()
    return plan, oom_score_adj


_SHAREABLE = ("pid", "ipc", "uts", "cgroup")


def _namespaces(linux: ConfigReader, netns_path: str | None) -> tuple[str, str, list[str]]:
    """Validates the list of namespaces.

    Returns:
        The network mode ("new", "path" or "host"), the network namespace path, and the other namespaces that are shared
            with the host.
    """
    found: dict[str, str] = {}
    for namespace in linux.readers("namespaces"):
        kind = namespace.text("type")
        path = namespace.text("path", "")
        namespace.finish()
        if kind not in ("pid", "mount", "uts", "ipc", "cgroup", "network", "user"):
            raise namespace.fail("type", f"{kind!r} namespaces are not supported by this runtime")
        if kind in found:
            raise namespace.fail("type", f"{kind} is given twice")
        if path and kind != "network":
            raise namespace.fail("path", f"joining an existing {kind} namespace is not supported by this runtime")
        found[kind] = path
    if "mount" not in found:
        raise linux.fail("namespaces", "must have a mount namespace: this runtime always isolates it")
    if ("user" in found) != linux.has("uidMappings"):
        raise linux.fail("namespaces", "a user namespace and uidMappings must be given together")
    shared = [kind for kind in _SHAREABLE if kind not in found]
    path = netns_path or found.get("network", "")
    if path:
        return "path", normal_path(path, "netns_path"), shared
    return ("new" if "network" in found else "host"), "", shared


def _id_range(linux: ConfigReader) -> IdRange:
    users, groups = read_id_maps(linux, "uidMappings"), read_id_maps(linux, "gidMappings")
    if len(users) != 1 or users != groups or users[0][0] != 0:
        raise linux.fail("uidMappings", "must be one range that starts at containerID 0 and equals gidMappings")
    _, first, size = users[0]
    return {"first": first, "size": size}


def _check_shared(top: ConfigReader, linux: ConfigReader, shared: list[str]) -> None:
    """Rejects settings that would change the host through a shared namespace."""
    if "uts" in shared and (top.text("hostname", "") or top.text("domainname", "")):
        raise top.fail("hostname", "would change the host: the container has no uts namespace of its own")
    for name in linux.text_map("sysctl"):
        if ("ipc" in shared and not name.startswith(("net.", "kernel.domainname", "kernel.hostname"))) or (
            "uts" in shared and name in ("kernel.domainname", "kernel.hostname")
        ):
            raise linux.fail(f"sysctl.{name}", "would change the host: the container shares that namespace with it")


def _read_filter(seccomp: ConfigReader) -> FilterPlan:
    """Compiles `linux.seccomp`. The result is cached because compiling takes about 20 ms."""

    def compute() -> FilterPlan:
        program, flags = compile_filter(seccomp.raw, seccomp.where("").rstrip("."))
        return {"program": base64.b64encode(program).decode(), "flags": flags}

    return cached("seccomp", seccomp.raw, compute)


def _paths(linux: ConfigReader, key: str) -> list[str]:
    source = linux.texts(key)
    return cached("paths", source, lambda: [normal_path(entry, linux.where(key)) for entry in source])


def _mount(entry: ConfigReader) -> MountPlan:
    # Bind sources differ per container, so caching them would only evict useful entries.
    if entry.raw.get("type") == "bind":
        return read_mount(entry)
    return cached("mount", entry.raw, lambda: read_mount(entry))


def compile_config(
    config: Mapping[str, object],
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
    """Compiles an OCI config into a plan.

    Args:
        config: The parsed config.json.
        rootfs: Overrides `root.path`.
        container_id: The container's ID.
        log: The log file. Without it, output goes to /dev/null unless the request supplies descriptors or clients can
            attach.
        netns_path: A network namespace to join.
        user: "user" or "user:group", by name or number. It is resolved in the container and overrides `process.user`.
        init: Whether to run an init process as PID 1 that reaps zombies.
        stdin: Whether to keep standard input open for attached clients.
        groups: Supplementary group names, resolved in the container.

    Raises:
        InvalidConfig: A field is invalid or unsupported.
    """
    top = ConfigReader(config, "")
    if not top.text("ociVersion").startswith("1."):
        raise top.fail("ociVersion", "must be a 1.x version of the OCI runtime specification")
    root = top.reader("root")
    root.ignore("path")
    readonly = root.boolean("readonly")
    root.finish()
    process_reader = top.reader("process")
    if not top.has("process"):
        raise top.fail("process", "is required")
    terminal = _terminal(process_reader)
    process, oom_score_adj = _read_process(process_reader, user)
    linux = top.reader("linux")
    if linux.has("seccomp"):
        process["seccomp"] = _read_filter(linux.reader("seccomp"))
    network, path, shared = _namespaces(linux, netns_path)
    _check_shared(top, linux, shared)
    process["user"]["groups"] += groups
    masked, read_only = _paths(linux, "maskedPaths"), _paths(linux, "readonlyPaths")
    resources = linux.reader("resources")
    mounts = [_mount(entry) for entry in top.readers("mounts")]
    if linux.has("uidMappings"):
        process["userns"] = _id_range(linux)
    elif any(mount["idmap"] for mount in mounts):
        raise top.fail("mounts", "the option ridmap needs a user namespace")
    stages, key, mounts, masked, read_only = split_stage(mounts, masked, read_only)
    if linux.text("rootfsPropagation", "rprivate") not in ("private", "rprivate", "slave", "rslave", ""):
        raise linux.fail("rootfsPropagation", "shared propagation is not supported by this runtime")
    linux.ignore("cgroupsPath")  # the supervisor places containers below its own cgroup parent
    plan: Plan = {
        "id": check_id(container_id),
        "annotations": top.text_map("annotations"),
        "rootfs": _rootfs(rootfs, readonly=readonly),
        "hostname": top.text("hostname", ""),
        "domainname": top.text("domainname", ""),
        "network": network,
        "netns_path": path,
        "stage": stages,
        "stage_key": key,
        "mounts": mounts,
        "masked": masked,
        "readonly": read_only,
        "devices": read_devices(linux),
        "sysctls": read_sysctls(linux, network),
        "process": process,
        "oom_score_adj": oom_score_adj,
        "init": init,
        "shared": shared,
        "terminal": terminal,
        "stdin": stdin,
        "stdin_closable": False,
        "attachable": False,
        "limits": cached("resources", resources.raw, lambda: read_limits(resources)),
        "log": None
        if log is None
        else {
            "path": normal_path(log.path, "log.path"),
            "max_bytes": log.max_bytes,
            "max_files": log.max_files,
            "journal": log.journal,
        },
    }
    if top.has("hooks"):
        hooks = top.reader("hooks")
        if hooks.has("createContainer"):
            plan["hooks"] = list(map(read_hook, hooks.readers("createContainer")))
        if hooks.has("startContainer"):
            plan["start_hooks"] = list(map(read_hook, hooks.readers("startContainer")))
        hooks.finish()
    linux.finish()
    top.finish()
    if len(plan["hostname"]) > 64 or len(plan["domainname"]) > 64:
        raise top.fail("hostname", "exceeds the kernel's limit of 64 characters")
    size = len(marshal.dumps(plan, 2))  # type: ignore[arg-type]  # a TypedDict is a dict
    if size > MAX_PLAN_BYTES:
        raise InvalidConfig(
            "config", f"produces a plan of {size} bytes; the limit is {MAX_PLAN_BYTES}: shorten args and env"
        )
    return plan
