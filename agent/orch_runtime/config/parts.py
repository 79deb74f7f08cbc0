"""Parsers for the users, capabilities, limits, devices, sysctls and ID maps of config.json."""

from __future__ import annotations

import posixpath
from typing import Any

from orch_runtime.capabilities import NUMBERS, capability_mask, last_capability
from orch_runtime.config.reader import ConfigReader
from orch_runtime.errors import InvalidConfig
from orch_runtime.id_maps import IdMap
from orch_runtime.plan import HookPlan, UserPlan

# include/uapi/asm-generic/resource.h
RLIMITS = {
    f"RLIMIT_{name}": number
    for number, name in enumerate(
        "CPU FSIZE DATA STACK CORE RSS NPROC NOFILE MEMLOCK AS LOCKS SIGPENDING MSGQUEUE NICE RTPRIO RTTIME".split()  # noqa: SIM905 -- more compact than a list
    )
}
_MAX_ID = (1 << 32) - 1
_MAX_ID_MAPS = 340  # user_namespaces(7)
RLIM_INFINITY = (1 << 64) - 1
# Sysctls that the IPC namespace isolates from the host (OCI config-linux, "Sysctl").
_IPC_SYSCTLS = {"kernel.msgmax", "kernel.msgmnb", "kernel.msgmni", "kernel.sem", "kernel.shmall", "kernel.shmmax",
                "kernel.shmmni", "kernel.shm_rmid_forced"}  # fmt: skip
_ID_CHARACTERS = set("ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789_.+-")
_DEVICE_KINDS = {"c": 0o020000, "u": 0o020000, "b": 0o060000, "p": 0o010000}


def normal_path(path: str, where: str) -> str:
    """Normalises an absolute path. Raises InvalidConfig if it is relative or contains `..`."""
    if not path.startswith("/"):
        raise InvalidConfig(where, f"must be an absolute path, not {path!r}")
    if ".." in path.split("/"):
        raise InvalidConfig(where, f"must not contain '..': {path!r}")
    return "/" + posixpath.normpath(path).lstrip("/")


def check_id(container_id: str) -> str:
    """Returns the ID if it is safe to use as a file name. Raises InvalidConfig otherwise."""
    if not 0 < len(container_id) <= 128 or not container_id[0].isalnum() or set(container_id) - _ID_CHARACTERS:
        raise InvalidConfig(
            "container id",
            f"{container_id!r} must be 1 to 128 letters, digits, or _ . + -, and start with a letter or digit",
        )
    return container_id


def read_user(process: ConfigReader, name: str | None) -> UserPlan:
    """Reads `process.user`. `name` ("user" or "user:group") overrides its IDs."""
    user = process.reader("user")
    plan: UserPlan = {
        "name": name or "",
        "uid": user.integer("uid", 0, (1 << 32) - 2, 0),
        "gid": user.integer("gid", 0, (1 << 32) - 2, 0),
        "additional_gids": [],
        "groups": [],
        "umask": user.integer("umask", 0, 0o777, 0o022),
    }
    plan["additional_gids"] += user.integers("additionalGids", 0, (1 << 32) - 2)
    user.ignore("username")
    user.finish()
    if name and (name.count(":") > 1 or "\0" in name or not name.split(":")[0]):
        raise user.fail("name", f"{name!r} must be 'user' or 'user:group'")
    return plan


def read_capabilities(sets: ConfigReader) -> dict[str, int]:
    """Reads the five sets of `process.capabilities` as masks."""
    known = (1 << last_capability() + 1) - 1
    masks: dict[str, int] = {}
    for name in ("bounding", "effective", "permitted", "inheritable", "ambient"):
        names = sets.texts(name, 64)
        for position, capability in enumerate(names):
            if capability not in NUMBERS:
                raise sets.fail(f"{name}[{position}]", f"{capability!r} is not a capability")
        masks[name] = capability_mask(names) & known
    sets.finish()
    if masks["effective"] & ~masks["permitted"]:
        raise sets.fail("effective", "has a capability that is not in permitted")
    if masks["ambient"] & ~(masks["permitted"] & masks["inheritable"]):
        raise sets.fail("ambient", "has a capability that is not both permitted and inheritable")
    return masks


def read_rlimits(process: ConfigReader) -> list[list[int]]:
    """Reads `process.rlimits` as [number, soft, hard], -1 for no limit."""
    limits: list[list[int]] = []
    for rlimit in process.readers("rlimits", 32):
        kind = rlimit.text("type")
        if kind not in RLIMITS:
            raise rlimit.fail("type", f"{kind!r} is not a resource limit")
        soft = rlimit.integer("soft", 0, RLIM_INFINITY)
        hard = rlimit.integer("hard", 0, RLIM_INFINITY)
        rlimit.finish()
        if soft > hard:
            raise rlimit.fail("soft", f"{soft} is above the hard limit {hard}")
        if any(entry[0] == RLIMITS[kind] for entry in limits):
            raise rlimit.fail("type", f"{kind} is given twice")
        limits.append([RLIMITS[kind], -1 if soft == RLIM_INFINITY else soft, -1 if hard == RLIM_INFINITY else hard])
    return limits


def read_devices(linux: ConfigReader) -> list[list[Any]]:
    """Reads `linux.devices` as [path, mode, major, minor, uid, gid]."""
    devices: list[list[Any]] = []
    for device in linux.readers("devices"):
        kind = device.text("type")
        if kind not in _DEVICE_KINDS:
            raise device.fail("type", f"must be c, b, u or p, not {kind!r}")
        path = normal_path(device.text("path"), device.where("path"))
        fifo = kind == "p"
        major = 0 if fifo else device.integer("major", 0, 1 << 20)
        minor = 0 if fifo else device.integer("minor", 0, 1 << 20)
        mode = _DEVICE_KINDS[kind] | device.integer("fileMode", 0, 0o7777, 0o666)
        owner = [device.integer(key, 0, (1 << 32) - 2, 0) for key in ("uid", "gid")]
        device.finish()
        devices.append([path, mode, major, minor, *owner])
    return devices


def read_hook(hook: ConfigReader) -> HookPlan:
    """Reads one hook. Unlike in the OCI specification, it needs a timeout."""
    path = normal_path(hook.text("path"), hook.where("path"))
    args, env, timeout_s = hook.texts("args") or [path], hook.texts("env"), hook.integer("timeout", 1, 3600)
    hook.finish()
    return {"path": path, "args": args, "env": env, "timeout_s": timeout_s}


def read_sysctls(linux: ConfigReader, network: str) -> list[list[str]]:
    """Reads `linux.sysctl` as [path, value]; `network` is "host" where the container has no network namespace."""
    sysctls: list[list[str]] = []
    for name, setting in linux.text_map("sysctl").items():
        path = name.replace(".", "/") if "/" not in name else name
        allowed = (
            name in _IPC_SYSCTLS or name.startswith("fs.mqueue.") or name in ("kernel.domainname", "kernel.hostname")
        )
        if name.startswith("net."):
            if network == "host":
                raise linux.fail(
                    f"sysctl.{name}", "would change the host: the container has no network namespace of its own"
                )
            allowed = True
        if not allowed or ".." in path.split("/"):
            raise linux.fail(f"sysctl.{name}", "is not namespaced, so it cannot be set for one container")
        sysctls.append([path, setting])
    return sysctls


def read_id_maps(reader: ConfigReader, key: str) -> tuple[IdMap, ...]:
    """Reads `uidMappings` or `gidMappings`."""
    found = []
    for entry in reader.readers(key, _MAX_ID_MAPS):
        inside, outside = (entry.integer(name, 0, _MAX_ID) for name in ("containerID", "hostID"))
        found.append((inside, outside, entry.integer("size", 1, _MAX_ID)))
        entry.finish()
    return tuple(found)
