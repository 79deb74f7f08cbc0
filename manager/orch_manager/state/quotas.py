"""How usage is measured against a team's quota. See docs/reference/quotas.md."""

from dataclasses import dataclass

from orch_manager.state.owners import team_of
from orch_manager.store.tables import StoreReader
from orch_proto import defaults
from orch_proto.objects_pb2 import Service
from orch_proto.specs_pb2 import TaskSpec, Team


@dataclass(frozen=True, slots=True)
class Usage:
    """The task count and memory that are charged against a quota."""

    tasks: int = 0
    memory_bytes: int = 0

    def __add__(self, other: Usage) -> Usage:
        return Usage(self.tasks + other.tasks, self.memory_bytes + other.memory_bytes)

    def __sub__(self, other: Usage) -> Usage:
        return Usage(self.tasks - other.tasks, self.memory_bytes - other.memory_bytes)


def has_memory_quota(reader: StoreReader, service: Service) -> bool:
    """Returns whether a service belongs to a team that has a memory quota."""
    return bool(service.team) and team_of(reader, service.team).HasField("memory_bytes")


def charged_memory_bytes(spec: TaskSpec) -> int:
    """Returns the memory that one task counts towards a quota: the larger of its limit and its reservation."""
    return max(spec.resources.limits.memory_bytes, spec.resources.reservations.memory_bytes, 0)


def lacks_memory_limit(team: Team, spec: TaskSpec) -> bool:
    """Returns whether a task would escape a memory quota by having no limit."""
    return team.HasField("memory_bytes") and spec.resources.limits.memory_bytes <= 0


def exceeded_reason(team: Team, before: Usage, after: Usage) -> str:
    """Returns a message about the team quota that a change in usage would exceed, or "" if it fits.

    A change that does not increase the usage always passes, even above the quota.
    """
    if team.HasField("tasks") and after.tasks > max(team.tasks, before.tasks):
        return f"the quota of team {team.name} allows {team.tasks} tasks, and {after.tasks} are needed"
    if team.HasField("memory_bytes") and after.memory_bytes > max(team.memory_bytes, before.memory_bytes):
        allowed, needed = (f"{item / defaults.MIB:.10g} MiB" for item in (team.memory_bytes, after.memory_bytes))
        return f"the quota of team {team.name} allows {allowed} of memory, and {needed} are needed"
    return ""
