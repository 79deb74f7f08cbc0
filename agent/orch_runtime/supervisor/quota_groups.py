"""Quota groups: the parent cgroups that limit the total memory and processes of each quota's containers.

See decision 45. A group lies directly below the runtime's parent cgroup, such as `q-shop`. It is created on
first use and stays for as long as its quota exists, because the pages of a tmpfs outlive their writers and remain
charged to the group.

The agent's helper processes have a leaf cgroup for each owner (decision 127), which lies inside the owner's quota group
if there is one.
"""

from __future__ import annotations

import errno
import os
import time

from orch_kernel import KernelError
from orch_runtime.cgroups.interface import read_number
from orch_runtime.errors import InvalidConfig, SupervisorRefused
from orch_runtime.log import WARNING, log
from orch_runtime.names import GROUP_PREFIX

TYPE_CHECKING = False
if TYPE_CHECKING:
    from orch_runtime.cgroups import CgroupBackend

#: The cgroup for the agent's helpers that write files for tasks. It has no limit of its own, because the pages of a
#: tmpfs stay charged to it. The cgroups for all other helpers are named `helpers-OWNER`.
_HELPERS = "helpers"
#: An owner's cgroup is not removed for this long after a request, because a helper may be about to join it.
_HELPERS_KEPT_S = 60.0
_MEMORY_BYTES_MAX = 1 << 60


def check_group(group: object) -> str:
    """Validates the name of a quota's cgroup, such as `q-shop`, and returns it. "" means no quota.

    Raises InvalidConfig unless the name is a single path component that starts with `GROUP_PREFIX`.
    """
    if group == "":
        return ""
    if not isinstance(group, str) or not group.startswith(GROUP_PREFIX) or "/" in group:
        raise InvalidConfig("group", f"must be a name that starts with {GROUP_PREFIX}")
    return group


class QuotaGroups:
    """Creates, limits and removes this node's quota groups: the parent cgroups of each quota's containers.

    Methods raise KernelError.
    """

    def __init__(self, cgroups: CgroupBackend) -> None:
        self._cgroups = cgroups
        #: Each quota's memory limit in bytes (-1 for unlimited), by the name of its group. It is None until the agent
        #: connects, and existing groups keep their limits until then.
        self._limits: dict[str, int] | None = None
        #: When the cgroup for each owner's helpers was last requested, on the monotonic clock.
        self._helpers_used_s: dict[str, float] = {}

    def set_limits(self, limits: dict[str, int]) -> None:
        """Replaces the memory limits of all quotas, and applies them to the quotas' existing cgroups.

        `limits` maps the name of each quota's cgroup to bytes. The cgroups that it omits lose their limits, and are
        removed once they are empty.
        """
        self._limits = limits
        self.prune()
        for name in self._walk(""):
            if _is_group(name):
                try:
                    self._limit(name)
                except (KernelError, SupervisorRefused) as error:
                    log(WARNING, "quota.limit_failed", group=name, error=error, retry="at the next start")

    def prepare(self, group: str) -> str:
        """Creates a quota's cgroup if necessary, applies its limits, and returns the prefix for cgroup names inside it.

        The prefix is a path such as "q-shop/". It is empty if `group` is empty or the node has no cgroups.

        Raises:
            SupervisorRefused: The group uses more memory than its quota allows.
        """
        if not group or not self._cgroups.version:
            return ""
        self._cgroups.create_parent(group)
        self._limit(group)
        return f"{group}/"

    def helper_paths(self, group: str) -> list[str]:
        """Returns the cgroup directories for a helper whose files are charged to the quota `group`, which may be ""."""
        if not self._cgroups.version:
            return []
        name = self.prepare(group) + _HELPERS
        self._cgroups.create(name)
        return self._cgroups.memory_paths(name)

    def owner_paths(self, group: str, owner: str, memory_bytes: int) -> tuple[list[str], bool]:
        """Returns the cgroup directories for the helpers of `owner`, and whether the host can enforce `memory_bytes`.

        The cgroup is created if necessary, inside the quota's `group` if that is not "".
        """
        if not self._cgroups.version:
            return [], False
        name = f"{self.prepare(group)}{_HELPERS}-{owner}"
        self._cgroups.create(name)
        self._helpers_used_s[name] = time.monotonic()
        warnings = self._cgroups.set_limits(name, {"memory_bytes": memory_bytes, "memory_swap_bytes": 2 * memory_bytes})
        return self._cgroups.memory_paths(name), not warnings

    def leaves(self) -> list[str]:
        """Returns the names of the cgroups of all containers and pre-forked children, including those under a quota."""
        return [name for name in self._walk("") if _is_container(name)]

    def prune(self) -> None:
        """Removes the cgroups of quotas that no longer exist, unless they still contain a container.

        It also removes the idle cgroups of teams' helpers, because the supervisor does not know which teams exist.
        """
        if self._limits is None:
            return
        found = self._walk("")
        for name in found:
            if self._is_idle_team(name) and self._cgroups.remove(name):
                self._helpers_used_s.pop(name, None)
            if _is_group(name) and name not in self._limits:
                inside = (other for other in found if other.startswith(f"{name}/"))
                if not any(map(_is_container, inside)):
                    self._cgroups.remove(name)

    def kill_helpers(self) -> None:
        """Kills the agent's helpers, so that their cgroups can be removed when the runtime shuts down."""
        for name in self._walk(""):
            if os.path.basename(name).startswith(_HELPERS):
                self._cgroups.kill(name)

    def _is_idle_team(self, name: str) -> bool:
        if not os.path.basename(name).startswith(f"{_HELPERS}-team-"):
            return False
        used_s = self._helpers_used_s.setdefault(name, time.monotonic())
        return time.monotonic() > used_s + _HELPERS_KEPT_S and not self._cgroups.processes(name)

    def _walk(self, below: str) -> list[str]:
        found = []
        for child in self._cgroups.names(below):
            found.append(below + child)
            if _is_group(child):
                found += self._walk(f"{below}{child}/")
        return found

    def _limit(self, group: str) -> None:
        if self._limits is None:
            return
        memory_bytes = min(self._limits.get(group, -1), _MEMORY_BYTES_MAX)
        pids = min(read_number(f"/proc/sys/kernel/{file}") for file in ("pid_max", "threads-max")) // 2
        try:
            self._cgroups.set_limits(
                group,
                {
                    "memory_bytes": memory_bytes,
                    "memory_swap_bytes": max(2 * memory_bytes, -1),
                    "pids_max": pids if group in self._limits else -1,
                },
            )
        except KernelError as error:
            if error.number != errno.EBUSY:
                raise
            # Only cgroup v1 refuses a limit below the usage. Version 2 kills processes instead.
            raise SupervisorRefused(
                f"the tasks of the quota for {group.removeprefix(GROUP_PREFIX)} use more memory on this node than it "
                "allows; delete files from their tmpfs volumes, or raise the quota"
            ) from error


def _is_group(name: str) -> bool:
    return os.path.basename(name).startswith(GROUP_PREFIX)


def _is_container(name: str) -> bool:
    return not _is_group(name) and not os.path.basename(name).startswith(_HELPERS)
