"""Reads how full the node's disks and memory are."""

import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path, PurePath
from typing import Final

from orch_proto.types_pb2 import Capacity
from orch_runtime.cgroups import read_cgroup_mounts
from orch_runtime.cgroups.interface import read_number, read_table

#: The parts of the state directory that may each be on a file system of their own.
_DIRECTORIES: Final = ("", "volumes", "volumes/.pool", "images", "snapshots", "logs", "manager")
#: For cgroup v2 and v1: the limit file, the usage file, and the entries of memory.stat that count caches.
_CGROUP_FILES: Final = (
    ("memory.max", "memory.current", ("active_file", "inactive_file", "slab_reclaimable")),
    ("memory.limit_in_bytes", "memory.usage_in_bytes", ("total_active_file", "total_inactive_file")),
)


def read_disks(state_dir: Path, ignored: str = "") -> list[Capacity]:
    """Returns the used and free space and inodes of each file system that holds part of the state directory.

    The numbers are those of df(1). The file system that contains the path `ignored` is left out. This function blocks.
    """
    disks: dict[int, tuple[str, os.statvfs_result]] = {}
    for name in _DIRECTORIES:
        directory = state_dir / name
        with suppress(OSError):  # The directory does not exist yet, or has a problem that `NodeHealth` reports.
            if (device := directory.stat().st_dev) not in disks:
                disks[device] = str(directory), os.statvfs(directory)
    if ignored:
        with suppress(OSError):
            disks.pop(Path(ignored).stat().st_dev, None)
    found = []
    for path, disk in disks.values():
        used_bytes = (disk.f_blocks - disk.f_bfree) * disk.f_frsize
        found.append(Capacity(resource="space", path=path, used=used_bytes, free=disk.f_bavail * disk.f_frsize))
        if disk.f_files > disk.f_ffree:  # some file systems do not count inodes
            found.append(Capacity(resource="inodes", path=path, used=disk.f_files - disk.f_ffree, free=disk.f_favail))
    return found


def memory_cgroups(parent: str) -> list[Path]:
    """Returns the cgroup directories whose memory limits apply to all containers: `parent` and its ancestors."""
    controllers, unified = read_cgroup_mounts()
    mount = controllers.get("memory", unified)
    relative = PurePath(parent.lstrip("/"))
    return [Path(mount, each) for each in (relative, *relative.parents)] if mount else []


def read_memory(cgroups: Sequence[Path] = (), proc: Path = Path("/proc")) -> Capacity:
    """Returns the node's used and free memory in bytes, counting caches as free.

    The numbers are the host's, unless one of the `cgroups` has a limit that leaves less memory free.
    """
    lines = (proc / "meminfo").read_text(encoding="ascii").splitlines()
    host = {words[0]: int(words[1]) * 1024 for words in map(str.split, lines)}
    free = min(host["MemAvailable:"] + _zfs_cache_bytes(proc), host["MemTotal:"])
    found = [Capacity(resource="memory", used=host["MemTotal:"] - free, free=free)]
    for cgroup in cgroups:
        for limit_file, usage_file, caches in _CGROUP_FILES:
            limit = read_number(f"{cgroup}/{limit_file}")
            if 0 < limit < host["MemTotal:"]:
                table = read_table(f"{cgroup}/memory.stat")
                used = max(read_number(f"{cgroup}/{usage_file}") - sum(table.get(name, 0) for name in caches), 0)
                found.append(Capacity(resource="memory", used=used, free=max(limit - used, 0)))
    return min(found, key=lambda each: each.free)


def _zfs_cache_bytes(proc: Path) -> int:
    """Returns how many bytes of its cache (the ARC) ZFS frees on demand. MemAvailable does not include them."""
    try:
        lines = (proc / "spl/kstat/zfs/arcstats").read_text(encoding="ascii").splitlines()
        values = {words[0]: words[-1] for words in map(str.split, lines) if words}
        return max(int(values["size"]) - int(values["c_min"]), 0)
    except OSError, KeyError, ValueError:
        return 0
