"""Parses the `mounts` of an OCI config and selects those that can be staged in advance."""

from __future__ import annotations

import json
from hashlib import blake2b

from orch_runtime.config.cache import cached
from orch_runtime.config.parts import normal_path
from orch_runtime.config.reader import ConfigReader
from orch_runtime.errors import InvalidConfig
from orch_runtime.plan import MountPlan, StagePlan

# Maps an option to (mount(2) flag, mount attribute, whether it sets or clears them).
_FLAGS: dict[str, tuple[int, int, bool]] = {
    "ro": (1, 1, True),
    "rw": (1, 1, False),
    "nosuid": (2, 2, True),
    "suid": (2, 2, False),
    "nodev": (4, 4, True),
    "dev": (4, 4, False),
    "noexec": (8, 8, True),
    "exec": (8, 8, False),
    "noatime": (1024, 0x10, True),
    "nodiratime": (2048, 0x80, True),
    "strictatime": (1 << 24, 0x20, True),
    "relatime": (1 << 21, 0, True),
    "rro": (1, 1, True),
}
#: Shifts the owners in a bind mount to the ids of the container's user namespace.
IDMAP_OPTION = "ridmap"
_PROPAGATION = {"private": 1 << 18, "rprivate": 1 << 18, "slave": 1 << 19, "rslave": 1 << 19}
_IGNORED_OPTIONS = {
    "defaults", "newinstance", "async", "atime", "diratime", "norelatime", "nostrictatime", "nolazytime",
    IDMAP_OPTION,
}  # fmt: skip
#: An orch extension: `x-orch.subpath=a/b` bind-mounts a path within the source, which may contain symlinks.
SUBPATH_OPTION = "x-orch.subpath="
#: An orch extension: the container gets a private copy of the source, which must be a small regular file.
COPY_OPTION = "x-orch.copy"
#: An orch extension: the bind mount fails if any component of its source is a symbolic link.
NO_SYMLINKS_OPTION = "x-orch.nosymlinks"
#: An orch extension: `x-orch.hide=a/b` masks that path inside a bind mount.
HIDE_OPTION = "x-orch.hide="
#: An orch extension: the source is a symbolic link, and the link itself is mounted.
LINK_OPTION = "x-orch.link"
FILESYSTEMS = {"proc", "sysfs", "tmpfs", "devpts", "mqueue", "cgroup", "cgroup2"}
# Kernel file systems that do not depend on the rootfs. /sys is excluded because sysfs is tied to the network namespace
# at mount time, which is unknown until the request arrives.
STAGED_ROOTS = ("/proc", "/dev", "/sys/fs/cgroup")
# Staged file systems are mounted by path while the host's files are still visible. Only these targets are safe, because
# others could traverse a link such as /proc/self/root.
_STAGED_CHILDREN = ("/dev/pts", "/dev/shm", "/dev/mqueue")  # noqa: S108 -- a mount target


def read_mount(reader: ConfigReader) -> MountPlan:
    """Reads one entry of `mounts`."""
    target = normal_path(reader.text("destination"), reader.where("destination"))
    if target == "/":
        raise reader.fail("destination", "cannot be '/': the rootfs is mounted there")
    kind = reader.text("type", "")
    source = reader.text("source", "")
    flags = attributes = propagation = 0
    data: list[str] = []
    subpath = ""
    options = reader.texts("options", 64)
    bind = kind == "bind"
    recursive = False
    for position, option in enumerate(options):
        if option in ("bind", "rbind", COPY_OPTION, LINK_OPTION):
            bind = True
            recursive = option == "rbind"
        elif option in _FLAGS:
            flag, attribute, on = _FLAGS[option]
            flags = flags | flag if on else flags & ~flag
            attributes = attributes | attribute if on else attributes & ~attribute
        elif option in _PROPAGATION:
            propagation = _PROPAGATION[option]
        elif option in ("shared", "rshared", "unbindable", "runbindable", "idmap", "tmpcopyup"):
            raise InvalidConfig(f"{reader.where('options')}[{position}]", f"{option} is not supported by this runtime")
        elif option.startswith(SUBPATH_OPTION):
            subpath = option.removeprefix(SUBPATH_OPTION)
        elif option not in _IGNORED_OPTIONS and option != NO_SYMLINKS_OPTION and not option.startswith(HIDE_OPTION):
            data.append(option)
    reader.finish()
    if bind and kind in FILESYSTEMS:
        raise reader.fail("options", f"cannot turn a mount of type {kind} into a bind mount")
    if bind:
        if data:
            raise reader.fail("options", f"{data[0]!r} is not an option of a bind mount")
        source = normal_path(source, reader.where("source"))
        kind = "bind"
    elif kind not in FILESYSTEMS:
        raise reader.fail("type", f"{kind!r} is not supported; use one of bind, {', '.join(sorted(FILESYSTEMS))}")
    kind = "cgroup" if kind == "cgroup2" else kind
    return {
        "kind": kind,
        "source": source or kind,
        "target": target,
        "flags": flags,
        "data": ",".join(data),
        "attributes": attributes,
        "idmap": bind and IDMAP_OPTION in options,
        "propagation": propagation,
        "recursive": recursive,
        "subpath": subpath,
        "link": LINK_OPTION in options,
        "copy": COPY_OPTION in options,
        "no_symlinks": NO_SYMLINKS_OPTION in options,
        "hidden": [option.removeprefix(HIDE_OPTION) for option in options if option.startswith(HIDE_OPTION)],
        "options": [[key, value] for key, _, value in (entry.partition("=") for entry in data)],
    }


def is_within(path: str, root: str) -> bool:
    """Returns whether `path` is `root` or a descendant of it."""
    return path == root or path.startswith(root + "/")


def _stage_key(stages: list[StagePlan]) -> str:
    """Returns a key for the stages.

    It must resist collisions, or a task could get a privileged task's staged mounts.
    """
    return blake2b(json.dumps(stages, sort_keys=True).encode(), digest_size=32).hexdigest()


def split_stage(
    mounts: list[MountPlan], masked: list[str], readonly: list[str]
) -> tuple[list[StagePlan], str, list[MountPlan], list[str], list[str]]:
    """Separates the mounts that can be prepared before the container is known.

    A bind mount or a non-standard target under a staged root is mounted later. So are the mounts listed after it, to
    preserve the order in the config.

    Returns:
        The stages, a key that identifies them, and the remaining mounts, masked paths and read-only paths.
    """
    stages: list[StagePlan] = []
    rest = list(mounts)
    for root in STAGED_ROOTS:
        first = next((mount for mount in rest if is_within(mount["target"], root)), None)
        if first is None or first["target"] != root or first["kind"] == "bind":
            continue
        taken: list[MountPlan] = []
        for mount in rest:
            if not is_within(mount["target"], root):
                continue
            if mount["kind"] == "bind" or (taken and mount["target"] not in _STAGED_CHILDREN):
                break
            taken.append(mount)
        rest = [mount for mount in rest if mount not in taken]
        over = [mount["target"] for mount in rest]
        stage_masked = [path for path in masked if is_within(path, root) and path not in over]
        stage_readonly = [path for path in readonly if is_within(path, root)]
        masked = [path for path in masked if path not in stage_masked]
        readonly = [path for path in readonly if path not in stage_readonly or path in over]
        stages.append({"target": root, "mounts": taken, "masked": stage_masked, "readonly": stage_readonly})
    key = cached("stages", stages, lambda: _stage_key(stages))
    return stages, key, rest, masked, readonly
