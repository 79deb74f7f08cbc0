"""Parses the config.json of an OCI bundle into immutable values.

This is more permissive than a supervisor plan: namespaces can be omitted or joined, and any file system can be mounted.
Unknown keys produce warnings (OCI config.md, "Extensibility").
"""

from __future__ import annotations

import posixpath

from orch_kernel import process as kernel
from orch_runtime.config.parts import IdMap, read_devices, read_id_maps, read_sysctls
from orch_runtime.config.reader import ConfigReader
from orch_runtime.errors import InvalidConfig
from orch_runtime.oci.config.mount_options import OciMount, read_mount
from orch_runtime.oci.config.process import ProcessSpec, read_process_spec
from orch_runtime.values import replace, value

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping
    from typing import Any

    from orch_runtime.oci.config.scheduling import MemoryPolicy

CLONE_NEWTIME = 0x80
NAMESPACES = {
    "user": kernel.CLONE_NEWUSER,
    "cgroup": kernel.CLONE_NEWCGROUP,
    "ipc": kernel.CLONE_NEWIPC,
    "uts": kernel.CLONE_NEWUTS,
    "network": kernel.CLONE_NEWNET,
    "pid": kernel.CLONE_NEWPID,
    "mount": kernel.CLONE_NEWNS,
    "time": CLONE_NEWTIME,
}
HOOK_STAGES = ("prestart", "createRuntime", "createContainer", "startContainer", "poststart", "poststop")
PROPAGATION = {
    "shared": 1 << 20,
    "rshared": 1 << 20 | 16384,
    "slave": 1 << 19,
    "rslave": 1 << 19 | 16384,
    "private": 1 << 18,
    "rprivate": 1 << 18 | 16384,
    "unbindable": 1 << 17,
    "runbindable": 1 << 17 | 16384,
}
_PERSONALITIES = {"LINUX": 0, "LINUX32": 8}


@value
class Hook:
    """A life cycle hook. Without `env` it inherits the runtime's environment. A `timeout_s` of 0 means the default."""

    path: str
    args: tuple[str, ...]
    env: tuple[str, ...] | None
    timeout_s: int


@value
class ContainerSpec:
    """A parsed config.json."""

    oci_version: str
    rootfs: str
    rootfs_readonly: bool
    process: ProcessSpec
    hostname: str
    domainname: str
    new_namespaces: frozenset[str]
    joined_namespaces: tuple[tuple[str, str], ...]
    uid_maps: tuple[IdMap, ...]
    gid_maps: tuple[IdMap, ...]
    mounts: tuple[OciMount, ...]
    devices: tuple[tuple[Any, ...], ...]
    masked: tuple[str, ...]
    readonly: tuple[str, ...]
    sysctls: tuple[tuple[str, str], ...]
    rootfs_propagation: int
    cgroups_path: str
    resources: Mapping[str, object]
    hooks: Mapping[str, tuple[Hook, ...]]
    seccomp: Mapping[str, object] | None
    personality: int | None
    time_offsets: tuple[tuple[str, int, int], ...]
    memory_policy: MemoryPolicy | None
    network_devices: tuple[tuple[str, str], ...]
    mount_label: str
    annotations: Mapping[str, str]
    unknown_keys: tuple[str, ...]


def _hooks(top: ConfigReader) -> dict[str, tuple[Hook, ...]]:
    hooks = top.reader("hooks")
    found: dict[str, tuple[Hook, ...]] = {}
    for stage in HOOK_STAGES:
        entries = []
        for hook in hooks.readers(stage, 64):
            path = hook.text("path")
            if not path.startswith("/"):
                raise hook.fail("path", f"must be absolute, not {path!r}")
            timeout_s = hook.integer("timeout", 0, 86400, 0)
            if hook.has("timeout") and timeout_s == 0:
                raise hook.fail("timeout", "must be greater than zero seconds")
            env = tuple(hook.texts("env")) if hook.has("env") else None
            entries.append(Hook(path, tuple(hook.texts("args")) or (path,), env, timeout_s))
        if entries:
            found[stage] = tuple(entries)
    hooks.finish()
    return found


def _namespaces(linux: ConfigReader) -> tuple[frozenset[str], tuple[tuple[str, str], ...]]:
    new: set[str] = set()
    joined: dict[str, str] = {}
    for entry in linux.readers("namespaces", 16):
        kind, path = entry.text("type"), entry.text("path", "")
        if kind not in NAMESPACES:
            raise entry.fail("type", f"{kind!r} is not one of {', '.join(NAMESPACES)}")
        if kind in new or kind in joined:
            raise entry.fail("type", f"{kind} is given twice")
        if path:
            if not path.startswith("/"):
                raise entry.fail("path", f"must be absolute, not {path!r}")
            joined[kind] = path
        else:
            new.add(kind)
    return frozenset(new), tuple(joined.items())


def _time_offsets(linux: ConfigReader) -> tuple[tuple[str, int, int], ...]:
    offsets = linux.reader("timeOffsets")
    found = []
    for clock in ("monotonic", "boottime"):
        if offsets.has(clock):
            value = offsets.reader(clock)
            seconds = value.integer("secs", -(1 << 40), 1 << 40, 0)
            found.append((clock, seconds, value.integer("nanosecs", 0, 999_999_999, 0)))
    return tuple(found)


def _memory_policy(linux: ConfigReader) -> MemoryPolicy | None:
    if linux.raw.get("memoryPolicy") is None:
        linux.ignore("memoryPolicy")
        return None
    from orch_runtime.oci.config.scheduling import read_memory_policy  # noqa: PLC0415 -- rarely needed

    return read_memory_policy(linux)


def _network_devices(linux: ConfigReader, kinds: frozenset[str]) -> tuple[tuple[str, str], ...]:
    """Reads `linux.netDevices` as (name on the host, name in the container)."""
    devices = linux.reader("netDevices")
    found = []
    for name in devices.raw:
        device = devices.reader(name)
        inside = device.text("name", "") or name
        device.finish()
        for candidate in (name, inside):
            # include/uapi/linux/if.h, IFNAMSIZ; net/core/dev.c, dev_valid_name
            if not 0 < len(candidate.encode()) < 16 or candidate in (".", "..") or set(candidate) & set("/: \t\n"):
                raise devices.fail(name, f"{candidate!r} is not a valid network device name")
        found.append((name, inside))
    if found and "network" not in kinds:
        raise linux.fail("netDevices", "needs a network namespace")
    if len({inside for _, inside in found}) < len(found):
        raise linux.fail("netDevices", "would give two devices the same name")
    return tuple(found)


def _sysctls(
    linux: ConfigReader, new: frozenset[str], joined: tuple[tuple[str, str], ...], domainname: str
) -> tuple[tuple[str, str], ...]:
    kinds = new | {kind for kind, _ in joined}
    entries = read_sysctls(linux, "new" if "network" in kinds else "host")
    for path, text in entries:
        needs = "" if path.startswith("net/") else "uts" if path.endswith("name") else "ipc"
        if path == "kernel/hostname" or (path == "kernel/domainname" and domainname not in ("", text)):
            raise linux.fail(f"sysctl.{path.replace('/', '.')}", "conflicts with the top-level key of the same name")
        if needs and needs not in kinds:
            raise linux.fail(
                f"sysctl.{path.replace('/', '.')}",
                f"would change the host: the container has no {needs} namespace of its own",
            )
    return tuple((path, text) for path, text in entries)


def _absolute_paths(linux: ConfigReader, key: str) -> tuple[str, ...]:
    paths = linux.texts(key)
    for position, path in enumerate(paths):
        if not path.startswith("/"):
            raise InvalidConfig(f"{linux.where(key)}[{position}]", f"must be absolute, not {path!r}")
    return tuple(posixpath.normpath(path) for path in paths)


def read_spec(config: object, bundle: str) -> ContainerSpec:
    """Reads config.json, resolving relative paths against `bundle`.

    Raises:
        InvalidConfig: A field is invalid or unsupported.
    """
    unknown: list[str] = []
    top = ConfigReader(config, "", unknown)
    version = top.text("ociVersion")
    if not version.startswith("1."):
        raise top.fail("ociVersion", f"must be a 1.x version of the OCI runtime specification, not {version!r}")
    root = top.reader("root")
    if not top.has("process"):
        raise top.fail("process", "is required")
    linux = top.reader("linux")
    new, joined = _namespaces(linux)
    uid_maps, gid_maps = read_id_maps(linux, "uidMappings"), read_id_maps(linux, "gidMappings")
    if bool(uid_maps) != bool(gid_maps):
        raise linux.fail("uidMappings", "and gidMappings must be given together")
    propagation = linux.text("rootfsPropagation", "")
    if propagation and propagation not in PROPAGATION:
        raise linux.fail("rootfsPropagation", f"{propagation!r} is not one of {', '.join(PROPAGATION)}")
    personality = linux.reader("personality")
    if linux.has("personality") and personality.text("domain") not in _PERSONALITIES:
        raise personality.fail("domain", f"must be one of {', '.join(_PERSONALITIES)}")
    if linux.has("intelRdt"):
        raise linux.fail("intelRdt", "is not supported by this runtime")
    hostname, domainname = top.text("hostname", ""), top.text("domainname", "")
    kinds = new | {kind for kind, _ in joined}
    for name, text in (("hostname", hostname), ("domainname", domainname)):
        if text and "uts" not in kinds:
            raise top.fail(name, "would change the host: the container has no uts namespace of its own")
        if len(text.encode(errors="replace")) > 64:
            raise top.fail(name, "exceeds the kernel's limit of 64 bytes")
    rootfs = posixpath.normpath(posixpath.join(bundle, root.text("path")))
    spec = ContainerSpec(
        oci_version=version,
        rootfs=rootfs,
        rootfs_readonly=root.boolean("readonly"),
        process=read_process_spec(top.reader("process").raw, unknown=unknown),
        hostname=hostname,
        domainname=domainname,
        new_namespaces=new,
        joined_namespaces=joined,
        uid_maps=uid_maps,
        gid_maps=gid_maps,
        mounts=tuple(read_mount(entry, bundle) for entry in top.readers("mounts")),
        devices=tuple(tuple(device) for device in read_devices(linux)),
        masked=_absolute_paths(linux, "maskedPaths"),
        readonly=_absolute_paths(linux, "readonlyPaths"),
        sysctls=_sysctls(linux, new, joined, domainname),
        rootfs_propagation=PROPAGATION.get(propagation, 0),
        cgroups_path=linux.text("cgroupsPath", ""),
        resources=linux.reader("resources").raw,
        hooks=_hooks(top),
        seccomp=linux.reader("seccomp").raw if linux.has("seccomp") else None,
        personality=_PERSONALITIES[personality.text("domain")] if linux.has("personality") else None,
        time_offsets=_time_offsets(linux),
        memory_policy=_memory_policy(linux),
        network_devices=_network_devices(linux, kinds),
        mount_label=linux.text("mountLabel", ""),
        annotations=top.text_map("annotations"),
        unknown_keys=(),
    )
    if spec.time_offsets and "time" not in new:
        raise linux.fail("timeOffsets", "needs a new time namespace")
    root.finish()
    linux.finish()
    top.finish()
    return replace(spec, unknown_keys=tuple(unknown)) if unknown else spec
