"""Says whom a helper works for, and finds the cgroups and the memory limit that follow from that."""

import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from orch_agent.errors import LinkLost, LinkRefused, RelayFailed
from orch_agent.packet_client import PacketLink
from orch_proto import defaults
from orch_runtime import names
from orch_runtime.cgroups.interface import read_table
from orch_support.units import format_size_bytes

_TEAM_SHARE: Final = "team:"
#: How long a helper waits for the supervisor to name its cgroup. Without an answer, it starts with only an rlimit.
_SUPERVISOR_WAIT_S: Final = 2.0


@dataclass(frozen=True, slots=True)
class Owner:
    """Whom a helper works for: a team, the cluster, or the administrators, who include every user without a team."""

    team: str = ""
    #: Whether the work keeps services or their data alive. No quota limits it, so it continues when one is full.
    is_cluster: bool = False
    #: The caller's `Caller.share`, if the work is for a caller.
    client: str = ""
    #: Whether the helper writes files for the team's tasks. Those in a tmpfs remain charged to the writer's cgroup, so
    #: they must count against the task or the quota, and not against the limit of the team's helpers.
    writes_task_files: bool = False
    #: The running container that is charged for these files, if there is one.
    container_id: str = ""

    @classmethod
    def of_client(cls, client: str) -> Owner:
        """Returns the owner of the work for a call, given the call's field `client`."""
        return cls(client.removeprefix(_TEAM_SHARE) if client.startswith(_TEAM_SHARE) else "", client=client)

    @property
    def memory_bytes(self) -> int:
        """How much memory all helpers of this owner may use together on this node."""
        node_mib = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") // defaults.MIB
        half_bytes = node_mib // 2 * defaults.MIB
        # restic's index grows with the repository, so the cluster's limit has to grow with the node.
        return half_bytes if self.is_cluster else min(half_bytes, defaults.HELPER_MEMORY_BYTES)

    @property
    def cgroup_suffix(self) -> str:
        """What distinguishes the name of this owner's cgroup from the others."""
        if self.team:
            return f"team-{self.team}"
        return "cluster" if self.is_cluster else "administrators"


CLUSTER: Final = Owner(is_cluster=True)


@dataclass(frozen=True, slots=True)
class Placement:
    """The cgroups of one helper."""

    owner: Owner
    #: The directories that the helper joins, in this order.
    cgroups: tuple[str, ...] = ()
    #: Whether the last of them enforces the owner's memory limit.
    is_limited: bool = False
    is_in_quota: bool = False

    def oom_kills(self) -> int:
        """Returns how many processes in the helper's cgroup the kernel has killed for lack of memory."""
        files = ("memory.events", "memory.oom_control")  # for cgroup v2 and v1
        return sum(read_table(f"{cgroup}/{file}").get("oom_kill", 0) for cgroup in self.cgroups[-1:] for file in files)

    def out_of_memory(self, name: str) -> RelayFailed:
        """Returns the error for a helper that has run out of memory, which names the limits that apply to it."""
        owner = self.owner
        size = format_size_bytes(owner.memory_bytes)
        advice = "try again with less data, or when other calls have ended"
        if owner.writes_task_files:
            limit = "it counts against the task's memory limit and its team's quota, and so do files in a tmpfs"
            advice = "copy less, or raise them"
        elif self.is_in_quota:
            limit = (
                f"it counts against the memory quota of team {owner.team}, whose helpers may also use at most {size}"
            )
            advice = "free some of the team's memory on this node, or raise the quota with orch team update"
        elif owner.team:
            limit = f"the memory limit for the helpers of team {owner.team} on this node is {size}"
        else:
            limit = f"the memory limit for the helpers of the {owner.cgroup_suffix} on this node is {size}"
        return RelayFailed("RESOURCE_EXHAUSTED", f"{name} ran out of memory: {limit}", advice)


class HelperCgroups:
    """Asks the supervisor, which creates all cgroups, where an owner's helpers belong."""

    def __init__(self) -> None:
        #: The link to the supervisor. It is None while no agent runs, as during the restore of a cluster.
        self.link: PacketLink | None = None
        #: Returns the cgroup of a team's quota, or "" if the team has none.
        self.quota_group: Callable[[str], str] = lambda _team: ""

    async def place(self, owner: Owner) -> Placement:
        """Returns the cgroups for a new helper.

        Raises:
            RelayFailed: the owner's cgroup cannot be prepared, for example because its quota is exceeded.
        """
        if self.link is None:
            return Placement(owner)
        group = self.quota_group(owner.team)
        try:
            if owner.writes_task_files:
                return Placement(owner, await _cgroups_for_files(self.link, group, owner.container_id))
            fields = {"group": group, "owner": owner.cgroup_suffix, "memory_bytes": owner.memory_bytes}
            with suppress(LinkLost):
                found = await self.link.call(names.OP_HELPER_CGROUPS, fields, timeout_s=_SUPERVISOR_WAIT_S, retry=True)
                return Placement(owner, tuple(found["paths"]), bool(found.get("is_limited")), bool(group))
        except LinkRefused as error:
            raise RelayFailed("FAILED_PRECONDITION", str(error)) from error
        except LinkLost as error:
            raise RelayFailed("UNAVAILABLE", str(error), "try again") from error
        return Placement(owner)


async def _cgroups_for_files(link: PacketLink, group: str, container_id: str) -> tuple[str, ...]:
    # The quota's cgroup comes first, so that the helper stays there if the container exits before the helper joins it.
    paths = (await link.call(names.OP_HELPER_CGROUPS, {"group": group}, retry=True))["paths"]
    if container_id:
        with suppress(LinkRefused):  # The container has exited.
            paths += (await link.call(names.OP_HELPER_CGROUPS, {"id": container_id}, retry=True))["paths"]
    return tuple(paths)


HELPER_CGROUPS: Final = HelperCgroups()
