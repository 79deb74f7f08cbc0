"""The cgroup of an OCI container, at the path that the config requests."""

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
# Devices that are always allowed (OCI config-linux, "Default Devices"), including consoles and terminals.
_DEFAULT_DEVICES = (
    "allow c *:* m", "allow b *:* m", "allow c 1:3 rwm", "allow c 1:5 rwm", "allow c 1:7 rwm", "allow c 1:8 rwm",
    "allow c 1:9 rwm", "allow c 5:0 rwm", "allow c 5:1 rwm", "allow c 5:2 rwm", "allow c 136:* rwm",
)  # fmt: skip
_REMOVE_TIMEOUT_S = 10.0


def _without_zeroes(resources: Mapping[str, object]) -> dict[str, Any]:
    """Drops zero values, which engines send for unset fields."""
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
    """A container's cgroup. `path` starts at the root of the hierarchy and is empty if the container has no cgroup."""

    def __init__(self, path: str, init_pid: int = 0) -> None:
        parent, _, self._name = path.rstrip("/").rpartition("/")
        self.path = path
        self._has_pid_namespace = False
        self.backend: CgroupBackend
        if not path:
            from orch_runtime.cgroups.none import NoCgroups  # noqa: PLC0415 -- rarely needed

            self._name = "container"
            self.backend = NoCgroups()
            # If the container shares our PID namespace, the namespace does not identify its processes.
            self._has_pid_namespace = bool(init_pid) and _pid_namespace(init_pid) != _pid_namespace(os.getpid())
            if self._has_pid_namespace:
                self.backend.adopt(self._name, init_pid)
            return
        if not self._name or ".." in path.split("/"):
            raise InvalidConfig("linux.cgroupsPath", f"{path!r} must name a cgroup below the root, without '..'")
        self.backend = open_hierarchy(parent, _EXTRA_V1)

    def create(self) -> None:
        """Creates the cgroup. On v1, also populates its cpuset so that processes can join it."""
        self.backend.create(self._name)
        cpuset = self.directory("cpuset")
        if self.backend.version == 1 and cpuset:
            from orch_runtime.cgroups.v1 import fill_cpuset  # noqa: PLC0415 -- v1 only

            fill_cpuset(cpuset, cpuset.removesuffix(self.path))

    def directory(self, controller: str) -> str:
        """Returns the cgroup's directory for a controller, or an empty string if there is none."""
        return self.backend.directory(controller, self._name)

    def join_paths(self) -> list[str]:
        """Returns the cgroup directories that a process must join."""
        return self.backend.exec_paths(self._name)

    def container_mounts(self) -> list[tuple[str, str]]:
        """Returns the mounts for /sys/fs/cgroup, in the format of `CgroupBackend.container_mounts`."""
        return self.backend.container_mounts()

    def apply(self, resources: Mapping[str, object], *, new: bool) -> list[str]:
        """Applies `linux.resources` and returns any warnings. A new cgroup also gets the default device rules.

        Raises:
            InvalidConfig: A field is invalid.
            KernelError: The kernel rejected a value.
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
            directory = self.directory(controller)
            if not directory or not os.path.exists(f"{directory}/{file}"):
                raise KernelError(
                    f"set {file} = {value}: the {controller} controller has no such file here", errno.ENOENT
                )
            write_file(f"{directory}/{file}", value)
        return warnings

    def processes(self) -> list[int]:
        """Returns the PIDs in the cgroup or, without a cgroup, in the container's own PID namespace."""
        if not self.path and not self._has_pid_namespace:
            return []
        return self.backend.processes(self._name)

    def oom_kills(self) -> int:
        """Returns the number of OOM kills in the cgroup."""
        return self.backend.oom_kills(self._name)

    def watch_oom(self) -> int:
        """Returns an eventfd that becomes readable when memory runs out, or -1 (on v2)."""
        return self.backend.watch_oom(self._name) if self.backend.version == 1 else -1

    def kill(self) -> None:
        """Kills every process, even if the cgroup is frozen."""
        self.backend.kill(self._name)

    def freeze(self, *, frozen: bool) -> None:
        """Freezes or thaws the cgroup."""
        self.backend.freeze(self._name, frozen=frozen)

    def thaw_process(self, pid: int) -> None:
        """Thaws the v1 freezer cgroup that a process has been moved to, because SIGKILL has no effect while frozen."""
        own = self.directory("freezer") if self.backend.version == 1 else ""
        if not own:
            return
        for line in read_file(f"/proc/{pid}/cgroup").splitlines():
            _, names, path = line.split(":", 2)
            if names == "freezer" and path != "/":
                write_file(f"{own.removesuffix(self.path)}{path}/freezer.state", "THAWED")

    def frozen(self) -> bool:
        """Returns whether the cgroup is frozen."""
        if self.backend.version == 1:
            return read_file(f"{self.directory('freezer')}/freezer.state").strip() in ("FROZEN", "FREEZING")
        if not self.path:
            return False
        return read_file(f"{self.directory('')}/cgroup.freeze").strip() == "1"

    def stats(self) -> dict[str, int]:
        """Returns the cgroup's resource usage."""
        return self.backend.stats(self._name)

    def remove(self) -> None:
        """Removes the cgroup, retrying while it is busy.

        Raises:
            SupervisorRefused: It is still busy after 10 seconds.
        """
        deadline = time.monotonic() + _REMOVE_TIMEOUT_S
        pause = 0.001
        while not self.backend.remove(self._name):
            if time.monotonic() > deadline:
                raise SupervisorRefused(
                    f"cgroup {self.path} is still in use; stop the processes {self.processes()} first"
                )
            time.sleep(pause)
            pause = min(pause * 2, 0.05)


def read_extra_writes(resources: Mapping[str, object], version: int) -> list[tuple[str, str, str]]:
    """Returns (controller, file, value) for the resources that only the OCI command supports.

    Raises:
        InvalidConfig: A field is invalid.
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
