"""Formats a team for ``orch team ls|inspect``: as a table row, as fields for scripts, and as text."""

import textwrap
from collections.abc import Iterable, Iterator
from typing import Any, Final

from orch_cli.output.listing import Column, Listing
from orch_cli.output.units import format_memory
from orch_model.access.permissions import allows_privilege, directories_of, format_ports
from orch_model.access.privileges import BIND, BIND_READ_ONLY, DOCKER_API, bind_privilege
from orch_model.access.risks import is_safe_for_team
from orch_model.access.task_access import API_ROLES
from orch_model.access.teams import team_names
from orch_proto import defaults
from orch_proto.control_pb2 import TeamSummary
from orch_proto.specs_pb2 import Team

UNLIMITED: Final = "unlimited"

_WIDTH: Final = 80
_MARGIN: Final = 15
_MAY: Final = (
    "deploy, change, enter and remove what the team owns, and read its logs and secrets; list nodes and images"
)
_MAY_NOT: Final = (
    "see or use other owners' stacks, secrets and volumes; manage nodes, users or teams; delete named volumes; "
    "tag or remove images, or push with the cluster's login; raise limits that protect a node, such as pids_limit"
)


def _task_usage(summary: TeamSummary) -> str:
    limit = summary.team.tasks if summary.team.HasField("tasks") else UNLIMITED
    return f"{summary.tasks} of {limit}"


def _memory_usage(summary: TeamSummary) -> str:
    limit = format_memory(summary.team.memory_bytes) if summary.team.HasField("memory_bytes") else UNLIMITED
    return f"{format_memory(summary.memory_bytes)} of {limit}"


TEAMS: Final = Listing[TeamSummary](
    columns=(
        Column("Name", "NAME", lambda summary: summary.team.name),
        Column("Members", "MEMBERS", lambda summary: ", ".join(summary.members)),
        Column("Stacks", "STACKS", lambda summary: ", ".join(summary.stacks)),
        Column("Tasks", "TASKS", _task_usage),
        Column("Memory", "MEMORY", _memory_usage),
        Column("Userns", "USERNS", lambda summary: "yes" if summary.team.userns else "no"),
    ),
    quiet="Name",
)


def team_document(summary: TeamSummary) -> dict[str, Any]:
    """Returns a team's fields for ``orch team inspect --format``. A quota that is not set is None."""
    team = summary.team
    return {
        "Name": team.name,
        "Members": [*summary.members],
        "Stacks": [*summary.stacks],
        "ReservedNames": [*team.reserved_names],
        "ReservedImages": [*team.reserved_images],
        "Privileges": [*team.privileges],
        "UnsafePrivileges": [item for item in team.privileges if not is_safe_for_team(item)],
        "Userns": team.userns,
        "Domains": [*team.domains],
        "Ports": format_ports(team),
        "Networks": [*team.networks],
        "Constraints": [*team.constraints],
        "Tasks": summary.tasks,
        "MaxTasks": team.tasks if team.HasField("tasks") else None,
        "MemoryBytes": summary.memory_bytes,
        "MaxMemoryBytes": team.memory_bytes if team.HasField("memory_bytes") else None,
    }


def team_text(summary: TeamSummary) -> str:
    """Returns the text of ``orch team inspect``: the team's members, stacks, permissions and quota."""
    return "\n".join(
        textwrap.fill(
            f"{label + ':':<{_MARGIN}}{text or 'none'}",
            _WIDTH,
            subsequent_indent=" " * _MARGIN,
            break_long_words=False,
            break_on_hyphens=False,
        )
        for label, text in _facts(summary)
    )


def _facts(summary: TeamSummary) -> Iterator[tuple[str, str]]:
    team = summary.team
    row = TEAMS.row(summary)
    yield "Team", team.name
    yield "Members", row["Members"] or "none, or hidden because you are not an administrator"
    yield "Stacks", row["Stacks"]
    yield "Names", team_names(team.name) + _except(team.reserved_names)
    yield (
        "Images",
        f"builds {team.name}_* and {team.name}-*_*{_except(team.reserved_images)}; can read all images",
    )
    yield "Directories", ", ".join(_directories(team))
    others = (item for item in team.privileges if not item.startswith((BIND, BIND_READ_ONLY, DOCKER_API)))
    yield "Privileges", ", ".join(item + _mark(item) for item in others)
    if not all(map(is_safe_for_team, team.privileges)):
        yield "Warning", "what is marked as unsafe makes the members administrators"
    yield "Userns", "new tasks get a user namespace by default" if team.userns else "only where a service asks for it"
    roles = (role for role in API_ROLES if allows_privilege(team, DOCKER_API + role))
    yield "Docker socket", f"acts as the team, with the role {' or '.join(roles)}"
    yield "Domains", ", ".join(team.domains)
    ports = (
        format_ports(team) or f"free ones from {defaults.TEAM_FIRST_PORT} up (UDP: to {defaults.TEAM_LAST_UDP_PORT})"
    )
    yield "Ports", f"{ports}, and those that the cluster assigns"
    yield "Networks", ", ".join(["its own", *(f"{name} (shared)" for name in team.networks)])
    yield "Tasks", row["Tasks"]
    yield "Memory", row["Memory"] + ("; every service needs a memory limit" if team.HasField("memory_bytes") else "")
    yield "Nodes", f"those with {' and '.join(team.constraints)}" if team.constraints else "all, including managers"
    yield "Members may", _MAY
    yield "No team may", _MAY_NOT


def _except(reserved: Iterable[str]) -> str:
    listed = ", ".join(reserved)
    return f", except the administrators' {listed}" if listed else ""


def _directories(team: Team) -> Iterator[str]:
    for path, may_write in directories_of(team):
        shown = path if may_write else f"{path} (read-only)"
        yield shown + _mark(bind_privilege(path, read_only=not may_write))


def _mark(privilege: str) -> str:
    return "" if is_safe_for_team(privilege) else " (unsafe)"
