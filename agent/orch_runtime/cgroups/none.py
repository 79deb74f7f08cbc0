"""A fallback for users without a delegated cgroup, which tracks each container by its PID namespace.

Killing the init process makes the kernel kill the rest of the namespace. Limits and freezing are unavailable, and usage
is read from /proc.
"""

from __future__ import annotations

import errno
import os
import signal

from orch_kernel import KernelError
from orch_kernel.descriptors import pidfd_open, pidfd_send_signal
from orch_kernel.process import stat_fields
from orch_runtime.cgroups.interface import CgroupBackend, read_file
from orch_runtime.names import DEFAULT_PIDS_LIMIT

TYPE_CHECKING = False
if TYPE_CHECKING:
    from orch_runtime.plan import LimitsPlan

_REASON = "no cgroup is delegated to the user that runs orchd"
_LIMITS = (
    ("memory", ("memory_bytes", "memory_swap_bytes", "memory_reservation_bytes")),
    ("cpu", ("cpu_shares", "cpu_quota_us", "cpus")),
    ("block I/O", ("block_weight", "block_devices")),
)
_NS_PER_TICK = 1_000_000_000 // os.sysconf("SC_CLK_TCK")
_PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")


class NoCgroups(CgroupBackend):
    """A cgroup back end for hosts where no cgroups can be created. It tracks containers by their init process."""

    version = 0

    def __init__(self) -> None:
        # The (PID, pidfd) of each container's init process by cgroup name, or (0, -1) if there is no process yet.
        self._init_processes: dict[str, tuple[int, int]] = {}

    def create(self, name: str) -> None:
        """Registers a container's cgroup name in memory, without creating a cgroup."""
        self._init_processes.setdefault(name, (0, -1))

    def adopt(self, name: str, pid: int) -> None:
        """Records the container's init process, which may already have exited."""
        self.remove(name)
        try:
            self._init_processes[name] = (pid, pidfd_open(pid))
        except ProcessLookupError:
            self._init_processes[name] = (0, -1)

    def open_for_clone(self, name: str) -> int:  # noqa: ARG002
        """Returns -1, because there is no cgroup in which clone3 could start the process."""
        return -1

    def join_paths(self, name: str) -> list[str]:  # noqa: ARG002
        """Returns an empty list, because there are no cgroup directories for a container's process to join."""
        return []

    def container_mounts(self) -> list[tuple[str, str]]:
        """Returns no cgroup mounts, so /sys/fs/cgroup is empty in containers."""
        return []

    def set_limits(self, name: str, limits: LimitsPlan) -> list[str]:  # noqa: ARG002
        """Applies no limits, because there is no cgroup, and returns a warning for each kind that was requested.

        The default PID limit causes no warning.
        """
        warnings = [
            f"{kind} limit not set: {_REASON}" for kind, keys in _LIMITS if any(limits.get(key) for key in keys)
        ]
        if limits.get("pids_max", DEFAULT_PIDS_LIMIT) not in (DEFAULT_PIDS_LIMIT, 0, -1):
            warnings.append(f"process limit not set: {_REASON}")
        return warnings

    def processes(self, name: str) -> list[int]:
        """Returns the PIDs in the container's PID namespace."""
        init_pid, _ = self._init_processes.get(name, (0, -1))
        namespace = _pid_namespace(init_pid) if init_pid else 0
        if not namespace:
            return []
        return [int(pid) for pid in os.listdir("/proc") if pid.isdigit() and _pid_namespace(int(pid)) == namespace]

    def kill(self, name: str) -> None:
        """Kills the container's init process, which makes the kernel kill the rest of its PID namespace."""
        _, pidfd = self._init_processes.get(name, (0, -1))
        if pidfd >= 0:
            try:
                pidfd_send_signal(pidfd, signal.SIGKILL)
            except ProcessLookupError:
                return

    def freeze(self, name: str, *, frozen: bool) -> None:
        """Raises KernelError when asked to freeze a container, which needs a cgroup. Thawing does nothing.

        SIGSTOP is not a substitute, because processes and their parents can observe it.
        """
        if frozen:
            raise KernelError("freeze", errno.ENOTSUP, f"{name}: {_REASON}")

    def is_frozen(self, name: str) -> bool:  # noqa: ARG002
        """Returns False, because containers cannot be frozen without cgroups."""
        return False

    def oom_kills(self, name: str) -> int:  # noqa: ARG002
        """Returns 0, because OOM kills cannot be counted without cgroups."""
        return 0

    def watch_oom(self, name: str) -> int:  # noqa: ARG002
        """Returns -1 instead of a file descriptor, because there are no OOM events without cgroups."""
        return -1

    def stats(self, name: str) -> dict[str, int]:
        """Returns a container's CPU usage, memory usage and process count, summed over its processes in /proc.

        Shared memory is counted once for each process.
        """
        pids = self.processes(name)
        user = system = pages = 0
        for pid in pids:
            fields = stat_fields(pid)
            if len(fields) > 14:  # The list starts at field 3. Fields 14 to 17 are utime, stime, cutime and cstime.
                user += int(fields[11]) + int(fields[13])
                system += int(fields[12]) + int(fields[14])
            sizes = read_file(f"/proc/{pid}/statm").split()
            pages += int(sizes[1]) if len(sizes) > 1 else 0
        resident = pages * _PAGE_BYTES
        return {
            "cpu_usage_ns": (user + system) * _NS_PER_TICK,
            "cpu_user_ns": user * _NS_PER_TICK,
            "cpu_system_ns": system * _NS_PER_TICK,
            "memory_usage_bytes": resident,
            "memory_working_set_bytes": resident,
            "memory_rss_bytes": resident,
            "pids_current": len(pids),
        }

    def remove(self, name: str) -> bool:
        """Forgets a container's cgroup name and closes the pidfd of its init process. Always returns True."""
        _, pidfd = self._init_processes.pop(name, (0, -1))
        if pidfd >= 0:
            os.close(pidfd)
        return True

    def names(self, below: str = "") -> list[str]:  # noqa: ARG002
        """Returns the cgroup names that are registered in memory.

        After a restart of the supervisor, these are the names of the containers that it has adopted.
        """
        return list(self._init_processes)

    def remove_parent(self) -> bool:
        """Does nothing and returns True, because there is no parent cgroup to remove."""
        return True


def _pid_namespace(pid: int) -> int:
    try:
        return os.stat(f"/proc/{pid}/ns/pid").st_ino
    except OSError:
        return 0
