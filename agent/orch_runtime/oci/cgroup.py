"""The control group of a container of the OCI command line, where its caller wants it, with all of the resources."""

from __future__ import annotations

import errno
import os
import time

from orch_kernel import KernelError
from orch_runtime.cgroups import open_hierarchy
from orch_runtime.cgroups.interface import CgroupBackend, read_file, write_file
from orch_runtime.config.reader import ConfigReader
from orch_runtime.config.resources import read_limits
from orch_runtime.errors import InvalidConfig, SupervisorRefused

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping
    from typing import Any

_EXTRA_V1 = ("cpuset", "hugetlb", "net_cls", "net_prio")
# What runtimes allow beside the config's own rules: OCI config-linux, "Default Devices", consoles and terminals.
_DEFAULT_DEVICES = (
    "allow c *:* m", "allow b *:* m", "allow c 1:3 rwm", "allow c 1:5 rwm", "allow c 1:7 rwm", "allow c 1:8 rwm",
    "allow c 1:9 rwm", "allow c 5:0 rwm", "allow c 5:1 rwm", "allow c 5:2 rwm", "allow c 136:* rwm",
)  # fmt: skip
_REMOVE_TIMEOUT_S = 10.0


def _without_zeroes(resources: Mapping[str, object]) -> dict[str, Any]:
    """Drop zero figures: engines send them for "not set"."""
    cleaned: dict[str, Any] = dict(resources)
    for key in ("cpu", "memory"):
        value = cleaned.get(key)
        if isinstance(value, dict):
            cleaned[key] = {name: entry for name, entry in value.items() if entry not in (0, None, "")}
    return cleaned


def _pid_namespace(pid: int) -> int:
    try:
        return os.stat(f"/proc/{pid}/ns/pid").st_ino
    except OSError:
        return 0


class ContainerCgroup:
    """One container's group; `path` is absolute below the mount points, or "" where there is to be none."""

    def __init__(self, path: str, first_process: int = 0) -> None:
        parent, _, self._name = path.rstrip("/").rpartition("/")
        self.path = path
        self._is_alone = False
        self.backend: CgroupBackend
        if not path:
            from orch_runtime.cgroups.none import NoCgroups  # noqa: PLC0415 -- hardly any container is without

            self._name = "container"
            self.backend = NoCgroups()
            # In our own pid namespace everybody would count as the container's.
            self._is_alone = bool(first_process) and _pid_namespace(first_process) != _pid_namespace(os.getpid())
            if self._is_alone:
                self.backend.adopt(self._name, first_process)
            return
        if not self._name or ".." in path.split("/"):
            raise InvalidConfig("linux.cgroupsPath", f"{path!r} must name a group below the root, without '..'")
        self.backend = open_hierarchy(parent, _EXTRA_V1)

    def create(self) -> None:
        """Make the group; on v1 its cpuset has to be filled before a process may enter."""
        self.backend.create(self._name)
        cpuset = self.folder("cpuset")
        if self.backend.version == 1 and cpuset:
            from orch_runtime.cgroups.v1 import fill_cpuset  # noqa: PLC0415 -- loaded already, where this is so

            fill_cpuset(cpuset, cpuset.removesuffix(self.path))

    def folder(self, controller: str) -> str:
        """Return the group's folder in a controller's hierarchy, "" where there is none."""
        return self.backend.folder(controller, self._name)

    def join_paths(self) -> list[str]:
        """Return the folders a process enters by writing to their cgroup.procs."""
        return self.backend.exec_paths(self._name)

    def container_mounts(self) -> list[tuple[str, str]]:
        """Return what to mount at /sys/fs/cgroup, as CgroupBackend has it."""
        return self.backend.container_mounts()

    def apply(self, resources: Mapping[str, object], *, new: bool) -> list[str]:
        """Set `linux.resources`; a new group also gets the default devices. Returns warnings.

        Raises:
            InvalidConfig: naming the JSON path.
            KernelError: naming the file and the value that the kernel refused.
        """
        cleaned = _without_zeroes(resources)
        limits = read_limits(ConfigReader(cleaned, "linux.resources", []))
        memory = cleaned.get("memory")
        if isinstance(memory, dict) and "swap" not in memory:
            limits.pop("memory_swap_bytes", None)
        if limits.get("devices") and new:
            limits["devices"] = [*limits["devices"], *_DEFAULT_DEVICES]
        elif not new:
            limits.pop("devices", None)
        warnings = self.backend.set_limits(self._name, limits)
        writes = read_extra_writes(cleaned, self.backend.version)
        for controller, file, value in writes:
            folder = self.folder(controller)
            if not folder or not os.path.exists(f"{folder}/{file}"):
                raise KernelError(
                    f"set {file} = {value}: the {controller} controller has no such file here", errno.ENOENT
                )
            write_file(f"{folder}/{file}", value)
        return warnings

    def processes(self) -> list[int]:
        """Return the processes in the group and below; without a group those of the container's own pid namespace."""
        if not self.path and not self._is_alone:
            return []
        return self.backend.processes(self._name)

    def oom_kills(self) -> int:
        """Return how many of its processes were killed for want of memory."""
        return self.backend.oom_kills(self._name)

    def watch_oom(self) -> int:
        """Return an eventfd that becomes readable when memory runs out, or -1 (on v2)."""
        return self.backend.watch_oom(self._name) if self.backend.version == 1 else -1

    def kill(self) -> None:
        """SIGKILL every process, frozen or not."""
        self.backend.kill(self._name)

    def freeze(self, *, frozen: bool) -> None:
        """Freeze or thaw."""
        self.backend.freeze(self._name, frozen=frozen)

    def thaw_elsewhere(self, pid: int) -> None:
        """Thaw the freezer group (v1) that a process has been moved to: no kill ends a frozen process there."""
        own = self.folder("freezer") if self.backend.version == 1 else ""
        if not own:
            return
        for line in read_file(f"/proc/{pid}/cgroup").splitlines():
            _, names, path = line.split(":", 2)
            if names == "freezer" and path != "/":
                write_file(f"{own.removesuffix(self.path)}{path}/freezer.state", "THAWED")

    def frozen(self) -> bool:
        """Tell whether the group is frozen."""
        if self.backend.version == 1:
            return read_file(f"{self.folder('freezer')}/freezer.state").strip() in ("FROZEN", "FREEZING")
        if not self.path:
            return False
        return read_file(f"{self.folder('')}/cgroup.freeze").strip() == "1"

    def stats(self) -> dict[str, int]:
        """Return usage figures."""
        return self.backend.stats(self._name)

    def remove(self) -> None:
        """Remove the group, waiting while the kernel still holds it.

        Raises:
            SupervisorRefused: it is not empty after 10 s.
        """
        deadline = time.monotonic() + _REMOVE_TIMEOUT_S
        pause = 0.001
        while not self.backend.remove(self._name):
            if time.monotonic() > deadline:
                raise SupervisorRefused(
                    f"cgroup {self.path} is still in use: end the processes {self.processes()} first"
                )
            time.sleep(pause)
            pause = min(pause * 2, 0.05)


def read_extra_writes(resources: Mapping[str, object], version: int) -> list[tuple[str, str, str]]:
    """Return (controller, file, value) of the resources that only the OCI command line sets.

    Raises:
        InvalidConfig: naming the JSON path.
    """
    return _writes_v1(resources) if version == 1 else _writes_v2(resources)


def _numbers(reader: ConfigReader, key: str, low: int = 0, high: int = 1 << 62) -> int:
    return reader.integer(key, low, high)


def _writes_v1(resources: Mapping[str, object]) -> list[tuple[str, str, str]]:
    top = ConfigReader(resources, "linux.resources", [])
    cpu, memory = top.reader("cpu"), top.reader("memory")
    writes: list[tuple[str, str, str]] = []
    for key, controller, file in (
        ("realtimePeriod", "cpu", "cpu.rt_period_us"),
        ("realtimeRuntime", "cpu", "cpu.rt_runtime_us"),
        ("burst", "cpu", "cpu.cfs_burst_us"),
        ("idle", "cpu", "cpu.idle"),
    ):
        if cpu.has(key):
            writes.append((controller, file, str(cpu.integer(key, -1, 1 << 62))))
    if memory.has("swappiness"):
        writes.append(("memory", "memory.swappiness", str(_numbers(memory, "swappiness", 0, 100))))
    if memory.boolean("disableOOMKiller"):
        writes.append(("memory", "memory.oom_control", "1"))
    for entry in top.readers("hugepageLimits", 16):
        size = entry.text("pageSize")
        writes.append(("hugetlb", f"hugetlb.{size}.limit_in_bytes", str(_numbers(entry, "limit"))))
    network = top.reader("network")
    if network.has("classID"):
        writes.append(("net_cls", "net_cls.classid", str(_numbers(network, "classID", 0, (1 << 32) - 1))))
    writes += [
        ("net_prio", "net_prio.ifpriomap", f"{entry.text('name')} {_numbers(entry, 'priority')}")
        for entry in network.readers("priorities", 256)
    ]
    if top.text_map("unified"):
        raise top.fail("unified", "needs a host with cgroup v2")
    return writes


def _writes_v2(resources: Mapping[str, object]) -> list[tuple[str, str, str]]:
    top = ConfigReader(resources, "linux.resources", [])
    cpu = top.reader("cpu")
    writes: list[tuple[str, str, str]] = []
    if cpu.has("idle"):
        writes.append(("cpu", "cpu.idle", str(cpu.integer("idle", 0, 1))))
    if cpu.has("burst"):
        writes.append(("cpu", "cpu.max.burst", str(_numbers(cpu, "burst"))))
    writes += [
        ("hugetlb", f"hugetlb.{entry.text('pageSize')}.max", str(_numbers(entry, "limit")))
        for entry in top.readers("hugepageLimits", 16)
    ]
    for file, value in top.text_map("unified").items():
        if "/" in file:
            raise top.fail(f"unified.{file}", "must be the name of a file, without '/'")
        writes += [("unified", file, line) for line in value.splitlines()]
    return writes
