"""The cgroup v1 back end, also used on hybrid hosts."""

from __future__ import annotations

import errno
import os
import signal

from orch_kernel import KernelError
from orch_runtime.cgroups.interface import (
    CGROUP_MODE,
    CgroupBackend,
    list_cgroups,
    memory_controller_warning,
    processes_below,
    read_file,
    read_number,
    read_table,
    remove_tree,
    remove_with_ancestors,
    swap_warnings,
    write_file,
)

TYPE_CHECKING = False
if TYPE_CHECKING:
    from orch_runtime.plan import LimitsPlan

_CONTROLLERS = ("memory", "cpu", "cpuacct", "pids", "freezer", "devices", "blkio")
_THROTTLES = {
    "rbps": "blkio.throttle.read_bps_device",
    "wbps": "blkio.throttle.write_bps_device",
    "riops": "blkio.throttle.read_iops_device",
    "wiops": "blkio.throttle.write_iops_device",
}
_MOVE_ATTEMPTS = 8
# v1 shows "no limit" as the largest page-aligned number.
_UNLIMITED = 1 << 60


class CgroupV1(CgroupBackend):
    """The cgroup v1 back end, which gives a container a cgroup of the same name in each controller's hierarchy."""

    version = 1

    def __init__(self, mounts: dict[str, str], parent: str) -> None:
        self._parent = parent
        self._roots = {name: mounts[name] + parent for name in _CONTROLLERS if name in mounts}
        self.enforces_device_rules = "devices" in self._roots
        self._directories = list(dict.fromkeys(self._roots.values()))
        self._mounts: dict[str, str] = {}
        for name in self._roots:
            # Controllers that share a hierarchy, such as cpu and cpuacct, can only be mounted together.
            together = [other for other in self._roots if mounts[other] == mounts[name]]
            self._mounts[os.path.basename(mounts[name])] = ",".join(together)
        # The cpuset hierarchy is used only for containers that are pinned to CPUs or memory nodes, because a cpuset
        # must be populated before a process can join it.
        self._cpuset = mounts["cpuset"] + parent if "cpuset" in mounts else ""
        self._cpuset_mount = mounts.get("cpuset", "")
        for directory in self._directories:
            os.makedirs(directory, 0o755, exist_ok=True)

    def _path(self, controller: str, name: str) -> str:
        return f"{self._roots[controller]}/{name}" if controller in self._roots else ""

    def create(self, name: str) -> None:
        """Creates the cgroup in every hierarchy."""
        for directory in self._directories:
            try:
                os.mkdir(f"{directory}/{name}")
                os.chmod(f"{directory}/{name}", CGROUP_MODE)
            except FileExistsError:
                continue
            except FileNotFoundError:
                os.makedirs(f"{directory}/{name}", exist_ok=True)
            except OSError as error:
                raise KernelError("mkdir", error.errno or 0, f"{directory}/{name}") from error

    def open_for_clone(self, name: str) -> int:  # noqa: ARG002
        """Returns -1, because v1 does not support CLONE_INTO_CGROUP."""
        return -1

    def join_paths(self, name: str) -> list[str]:
        """Returns the cgroup's directory in each v1 hierarchy, all of which a new container process must join."""
        return [f"{directory}/{name}" for directory in self._directories]

    def exec_paths(self, name: str) -> list[str]:
        """Returns the cgroup directories that an exec'd command must join, including the container's cpuset, if any."""
        own = f"{self._cpuset}/{name}"
        paths = self.join_paths(name)
        return [*paths, own] if self._cpuset and os.path.exists(own) else paths

    def memory_paths(self, name: str) -> list[str]:
        """Returns the cgroup's directory in the memory hierarchy, or an empty list if that is not mounted."""
        return [self._path("memory", name)] if "memory" in self._roots else []

    def container_mounts(self) -> list[tuple[str, str]]:
        """Returns (directory name, controllers) for each v1 hierarchy to mount in a container's /sys/fs/cgroup."""
        return list(self._mounts.items())

    def _set_memory(self, name: str, limits: LimitsPlan, warnings: list[str]) -> None:
        directory = self._path("memory", name)
        if not directory:
            if "memory_bytes" in limits:
                warnings.append(memory_controller_warning("not mounted"))
            return
        if "memory_bytes" in limits:
            has_swap_limit = "memory_swap_bytes" in limits
            if has_swap_limit and os.path.exists(f"{directory}/memory.memsw.limit_in_bytes"):
                _set_memory_and_swap(directory, limits["memory_bytes"], limits["memory_swap_bytes"])
            else:
                write_file(f"{directory}/memory.limit_in_bytes", str(limits["memory_bytes"]))
                if has_swap_limit:
                    warnings += swap_warnings(limits)
        if "memory_reservation_bytes" in limits:
            write_file(f"{directory}/memory.soft_limit_in_bytes", str(limits["memory_reservation_bytes"]))

    def set_limits(self, name: str, limits: LimitsPlan) -> list[str]:
        """Writes the given resource limits to the cgroup, and leaves its other limits unchanged.

        Returns warnings for the limits that the host does not support.
        """
        warnings: list[str] = []
        self._set_memory(name, limits, warnings)
        cpu = self._path("cpu", name)
        if cpu:
            if "cpu_shares" in limits:
                write_file(f"{cpu}/cpu.shares", str(limits["cpu_shares"] or 1024))
            if "cpu_period_us" in limits:
                write_file(f"{cpu}/cpu.cfs_period_us", str(limits["cpu_period_us"]))
            if "cpu_quota_us" in limits:
                write_file(f"{cpu}/cpu.cfs_quota_us", str(limits["cpu_quota_us"]))
        elif "cpu_quota_us" in limits or "cpu_shares" in limits:
            warnings.append("cpu limit not set: the cpu controller is not mounted")
        pids = self._path("pids", name)
        if pids and "pids_max" in limits:
            write_file(f"{pids}/pids.max", str(limits["pids_max"]) if limits["pids_max"] > 0 else "max")
        devices = self._path("devices", name)
        if devices:
            for rule in limits.get("devices", ()):
                verb, _, value = rule.partition(" ")
                write_file(f"{devices}/devices.{verb}", "a" if value.startswith("a *:*") else value)
        elif limits.get("devices"):
            warnings.append("device rules not set: the devices controller is not mounted")
        if "cpus" in limits or "memory_nodes" in limits:
            self._set_cpuset(name, limits)
        blkio = self._path("blkio", name)
        sets_block_io = limits.get("block_weight") or limits.get("block_devices")
        clears_block_io = blkio and "block_devices" in limits
        if sets_block_io or clears_block_io:
            _set_block_io(blkio, limits, warnings)
        return warnings

    def _set_cpuset(self, name: str, limits: LimitsPlan) -> None:
        requested = {"cpuset.cpus": limits.get("cpus"), "cpuset.mems": limits.get("memory_nodes")}
        directory = f"{self._cpuset}/{name}"
        is_pinned = self._cpuset and os.path.exists(directory)
        if not any(requested.values()) and not is_pinned:
            return
        if not self._cpuset:
            raise KernelError("set cpuset", errno.ENOTSUP, "the cpuset controller is not mounted")
        os.makedirs(directory, exist_ok=True)
        _fill_cpuset(directory, self._cpuset_mount)
        for file, value in requested.items():
            if value is not None:
                write_file(f"{directory}/{file}", value or read_file(f"{self._cpuset}/{file}").strip())
        # Repeat the move, because a process may fork before it is moved. Exiting processes may be left behind.
        for _ in range(_MOVE_ATTEMPTS):
            for pid in set(self.processes(name)) - set(processes_below(directory)):
                try:
                    write_file(f"{directory}/cgroup.procs", str(pid))
                except KernelError as error:
                    if error.number != errno.ESRCH:
                        raise

    def processes(self, name: str) -> list[int]:
        """Returns the PIDs in the cgroup and its descendants.

        Only the first hierarchy is read, since all hierarchies have the same members.
        """
        return processes_below(f"{self._directories[0]}/{name}")

    def kill(self, name: str) -> None:
        """Kills every process in the cgroup with SIGKILL.

        The cgroup is frozen first to prevent forks, and thawed afterwards so that the signals are delivered.
        """
        freezer = self._path("freezer", name)
        if freezer:
            self.freeze(name, frozen=True)
        for pid in self.processes(name):
            try:
                os.kill(pid, signal.SIGKILL)
            except ProcessLookupError:
                continue
        if freezer:
            self.freeze(name, frozen=False)

    def freeze(self, name: str, *, frozen: bool) -> None:
        """Freezes or thaws the cgroup through freezer.state. Freezing may take a few milliseconds to complete."""
        freezer = self._path("freezer", name)
        if not freezer:
            raise KernelError("freeze", errno.ENOTSUP, "the freezer controller is not mounted")
        try:
            write_file(f"{freezer}/freezer.state", "FROZEN" if frozen else "THAWED")
        except KernelError as error:
            if error.number != errno.ENOENT:
                raise

    def is_frozen(self, name: str) -> bool:
        """Returns whether freezer.state reports that all of the cgroup's processes are frozen."""
        return read_file(f"{self._path('freezer', name)}/freezer.state").strip() == "FROZEN"

    def oom_kills(self, name: str) -> int:
        """Returns the number of processes that the OOM killer has killed in the cgroup.

        The counter is needed because an exit code alone does not identify an OOM kill.
        """
        directory = self._path("memory", name)
        return read_table(f"{directory}/memory.oom_control").get("oom_kill", 0) if directory else 0

    def watch_oom(self, name: str) -> int:
        """Returns an eventfd that becomes readable when the cgroup runs out of memory, or -1 if that is unavailable."""
        directory = self._path("memory", name)
        if not directory:
            return -1
        event = -1
        try:
            event = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
            control = os.open(f"{directory}/memory.oom_control", os.O_RDONLY | os.O_CLOEXEC)
            try:
                write_file(f"{directory}/cgroup.event_control", f"{event} {control}")
            finally:
                os.close(control)
        except OSError, KernelError:
            if event >= 0:
                os.close(event)
            return -1
        return event

    def stats(self, name: str) -> dict[str, int]:
        """Returns the cgroup's CPU, memory, PID and block I/O usage, keyed as in `protocol.ContainerStats`."""
        result: dict[str, int] = {}
        cpuacct, cpu, pids = (self._path(controller, name) for controller in ("cpuacct", "cpu", "pids"))
        if cpuacct:
            result["cpu_usage_ns"] = read_number(f"{cpuacct}/cpuacct.usage")
            result["cpu_user_ns"] = read_number(f"{cpuacct}/cpuacct.usage_user")
            result["cpu_system_ns"] = read_number(f"{cpuacct}/cpuacct.usage_sys")
        if cpu:
            table = read_table(f"{cpu}/cpu.stat")
            result["cpu_periods"] = table.get("nr_periods", 0)
            result["cpu_throttled_periods"] = table.get("nr_throttled", 0)
            result["cpu_throttled_ns"] = table.get("throttled_time", 0)
        if pids:
            result["pids_current"] = read_number(f"{pids}/pids.current")
            result["pids_limit"] = max(read_number(f"{pids}/pids.max"), 0)
        result.update(self._memory_stats(self._path("memory", name)))
        blkio = self._path("blkio", name)
        if blkio:
            result["block_read_bytes"], result["block_write_bytes"] = _block_bytes(
                read_file(f"{blkio}/blkio.throttle.io_service_bytes_recursive")
            )
        return result

    def _memory_stats(self, directory: str) -> dict[str, int]:
        if not directory:
            return {}
        usage = read_number(f"{directory}/memory.usage_in_bytes")
        table = read_table(f"{directory}/memory.stat")
        limit = read_number(f"{directory}/memory.limit_in_bytes")
        return {
            "memory_usage_bytes": usage,
            # This is cAdvisor's definition of the working set: memory that cannot be reclaimed cheaply.
            "memory_working_set_bytes": max(usage - table.get("total_inactive_file", 0), 0),
            "memory_rss_bytes": table.get("total_rss", 0),
            "memory_cache_bytes": table.get("total_cache", 0),
            "memory_limit_bytes": 0 if limit >= _UNLIMITED else limit,
            "memory_failures": read_number(f"{directory}/memory.failcnt"),
            "oom_kills": read_table(f"{directory}/memory.oom_control").get("oom_kill", 0),
        }

    def memory_in_use(self, name: str) -> int:
        """Returns the cgroup's memory usage in bytes without the page cache, or 0 without a memory controller."""
        directory = self._path("memory", name)
        if not directory:
            return 0
        table = read_table(f"{directory}/memory.stat")
        files = table.get("total_active_file", 0) + table.get("total_inactive_file", 0)
        return max(read_number(f"{directory}/memory.usage_in_bytes") - files, 0)

    def remove(self, name: str) -> bool:
        """Removes the cgroup from every hierarchy. Returns False if it is still busy in any of them."""
        removed = [remove_tree(f"{directory}/{name}") for directory in self._directories_with_cpuset()]
        return all(removed)

    def _directories_with_cpuset(self) -> list[str]:
        if self._cpuset and self._cpuset not in self._directories:
            return [*self._directories, self._cpuset]
        return self._directories

    def names(self, below: str = "") -> list[str]:
        """Returns the names of the child cgroups of the runtime's parent cgroup, or of its descendant `below`.

        A name is included if it exists in any hierarchy.
        """
        return list(dict.fromkeys(name for root in self._directories for name in list_cgroups(f"{root}/{below}")))

    def remove_parent(self) -> bool:
        """Removes the runtime's parent cgroup and its empty ancestors. Returns False if the parent is still in use."""
        removed = [
            remove_with_ancestors(directory, directory.removesuffix(self._parent))
            for directory in self._directories_with_cpuset()
        ]
        return all(removed)


def _set_memory_and_swap(directory: str, memory_bytes: int, total_bytes: int) -> None:
    """Sets a cgroup's memory limit and its memory-plus-swap limit. If either write fails, neither is changed."""
    memory_file = f"{directory}/memory.limit_in_bytes"
    total_file = f"{directory}/memory.memsw.limit_in_bytes"
    values = {memory_file: memory_bytes, total_file: total_bytes}
    first, second = memory_file, total_file
    # The memory limit must never exceed the memory-plus-swap limit, so raise the latter first.
    if total_bytes < 0 or 0 < read_number(total_file) < memory_bytes:
        first, second = total_file, memory_file
    before = read_number(first)
    write_file(first, str(values[first]))
    try:
        write_file(second, str(values[second]))
    except KernelError:
        write_file(first, str(before))
        raise


def _is_filled(cpuset: str) -> bool:
    return all(read_file(f"{cpuset}/{file}").strip() for file in ("cpuset.cpus", "cpuset.mems"))


def _fill_cpuset(directory: str, mount: str) -> None:
    """Populates an empty cpuset, and any empty ancestors, with the CPUs and memory nodes of its parent."""
    missing = []
    while directory != mount and not _is_filled(directory):
        missing.append(directory)
        directory = os.path.dirname(directory)
    for path in reversed(missing):
        for file in ("cpuset.cpus", "cpuset.mems"):
            write_file(f"{path}/{file}", read_file(f"{os.path.dirname(path)}/{file}").strip())


def _set_block_io(directory: str, limits: LimitsPlan, warnings: list[str]) -> None:
    """Sets block I/O weights and throttles, and removes the throttles of devices that are no longer listed."""
    if not directory:
        warnings.append("block I/O limits not set: the blkio controller is not mounted")
        return
    devices = limits.get("block_devices", [])
    weights = [f"{device} {value}" for device, word, value in devices if word == "weight"]
    if limits.get("block_weight"):
        weights.insert(0, str(limits["block_weight"]))
    for weight in weights:
        kind = "weight_device" if " " in weight else "weight"
        files = [f"{directory}/{prefix}.{kind}" for prefix in ("blkio.bfq", "blkio")]
        present = [file for file in files if os.path.exists(file)]
        if not present:
            warnings.append(f"block I/O weight {weight} not set: this kernel lacks the BFQ scheduler")
            continue
        write_file(present[0], weight)
    for word, file in _THROTTLES.items():
        requested = {str(device): value for device, kind, value in devices if kind == word}
        current = [line.split()[0] for line in read_file(f"{directory}/{file}").splitlines()]
        for device in dict.fromkeys([*current, *requested]):
            write_file(f"{directory}/{file}", f"{device} {requested.get(device, 0)}")


def _block_bytes(text: str) -> tuple[int, int]:
    read = written = 0
    for line in text.splitlines():
        fields = line.split()
        if len(fields) == 3:
            if fields[1] == "Read":
                read += int(fields[2])
            elif fields[1] == "Write":
                written += int(fields[2])
    return read, written
