"""Maps the quotas of teams to the runtime's groups."""

from __future__ import annotations

from orch_model.access.teams import TeamsByName, has_quota
from orch_runtime.names import GROUP_PREFIX


def group_of(teams: TeamsByName, owner: str) -> str:
    """Returns the group for an owner's tasks and builds, or "" if it has no quota."""
    team = teams.get(owner)
    if team is None or not has_quota(team):
        return ""
    # A team that was a prefix in 0.1.0 keeps that name, because running tasks may still be in its cgroup.
    return GROUP_PREFIX + (team.former_prefix or team.name)


def group_limits(teams: TeamsByName) -> dict[str, int]:
    """Returns the memory limit of each group in bytes, or -1 if it has none."""
    limited = filter(has_quota, teams.values())
    return {group_of(teams, team.name): team.memory_bytes if team.HasField("memory_bytes") else -1 for team in limited}
