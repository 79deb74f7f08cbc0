"""Maps the quotas of teams to the runtime's quota groups: cgroups that contain all of a team's tasks on a node."""

from orch_model.access.teams import TeamsByName, has_quota
from orch_runtime.names import GROUP_PREFIX


def group_of(teams: TeamsByName, owner: str) -> str:
    """Returns the name of the cgroup for the tasks and builds of the team `owner`, or "" if it has no quota."""
    team = teams.get(owner)
    if team is None or not has_quota(team):
        return ""
    # A team with a `former_prefix` keeps that name here, because an upgrade must not move its tasks to another cgroup.
    return GROUP_PREFIX + (team.former_prefix or team.name)


def group_limits(teams: TeamsByName) -> dict[str, int]:
    """Returns the memory limit in bytes of each team's quota cgroup, by group name. -1 means no memory limit."""
    limited = filter(has_quota, teams.values())
    return {group_of(teams, team.name): team.memory_bytes if team.HasField("memory_bytes") else -1 for team in limited}
