"""Which names a team has. They decide who owns a new object, and who owns the data of a volume or the name of an image.

An owner is written as the name of a team, or as an empty string for the administrators.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Final

from orch_model.network.ingress import INGRESS_NAME
from orch_model.volumes.drivers import RESERVED_PREFIXES
from orch_proto import defaults
from orch_proto.specs_pb2 import Team

ADMINISTRATORS: Final = ""
#: All teams, by name. Look one up with `get`: indexing a protobuf map adds an entry.
TeamsByName = Mapping[str, Team]

_TEAM_NAME: Final = re.compile(r"[a-z0-9]+(-[a-z0-9]+)*")
_NAME_LENGTH: Final = 63
_SEPARATORS: Final = ("-", "_", ".")
_END_OF_WORD: Final = re.compile(r"[-_.]|\Z")
#: orch gives the administrators' objects these names, or names that start with them.
_OWN_NAMES: Final = (INGRESS_NAME, defaults.STANDALONE_NETWORK, "container", "service")


def team_name_problem(name: str) -> str:
    """Returns why a team cannot have a name, or an empty string."""
    if len(name) > _NAME_LENGTH or not _TEAM_NAME.fullmatch(name):
        return (
            f"{name!r} is not a valid team name: use up to {_NAME_LENGTH} characters, a-z and 0-9, with - between words"
        )
    if name in _OWN_NAMES or f"{name}-".startswith(RESERVED_PREFIXES):
        return f"orch uses the name {name} for its own objects"
    return ""


def starts_with_team(name: str, team: str) -> bool:
    """Returns whether a name starts with that of a team: `shop`, `shop-test` and `shop_web` do, `shopping` does not."""
    return name == team or name.startswith(tuple(team + separator for separator in _SEPARATORS))


def team_names(team: str) -> str:
    """Returns the patterns of a team's names, for messages."""
    return f"{team}, {team}-*, {team}_* and {team}.*"


def describe_owner(owner: str) -> str:
    """Returns "team shop" or "the administrators"."""
    return f"team {owner}" if owner else "the administrators"


def is_reserved(name: str, reserved: Iterable[str]) -> bool:
    """Returns whether a name matches an entry of `Team.reserved_names` or `Team.reserved_images`."""
    return any(name.startswith(entry[:-1]) if entry.endswith("*") else name == entry for entry in reserved)


def team_with_name(teams: TeamsByName, name: str) -> Team | None:
    """Returns the team that a name starts with, even if that name is reserved. There is at most one."""
    for end in _END_OF_WORD.finditer(name[: _NAME_LENGTH + 1]):
        team = teams.get(name[: end.start()])
        if team is not None:
            return team
    return None


def name_owner(teams: TeamsByName, name: str) -> str:
    """Returns who has a name."""
    team = team_with_name(teams, name)
    return ADMINISTRATORS if team is None or is_reserved(name, team.reserved_names) else team.name


def stated_name(stated: str) -> str:
    """Returns the name of the team that a certificate or a socket states, also by its `former_prefix`."""
    return stated.rstrip("-_")


def stated_team(teams: TeamsByName, stated: str) -> Team | None:
    """Returns the team that a certificate or a socket acts as, or None if what it states fits no team."""
    team = teams.get(stated_name(stated))
    return team if team is not None and stated in (team.name, team.former_prefix) else None


def lacks_team(teams: TeamsByName, role: str, stated: str) -> bool:
    """Returns whether a user or a socket names an unknown team, or has the deploy role without a team."""
    if stated:
        return stated_team(teams, stated) is None
    return role == "deploy"


def default_network_name(team: str) -> str:
    """Returns the stored name of the network for containers that name none. Each team has its own."""
    return f"{stated_name(team)}_{defaults.STANDALONE_NETWORK}" if team else defaults.STANDALONE_NETWORK


def has_quota(team: Team) -> bool:
    """Returns whether a team's tasks or memory are limited."""
    return team.HasField("tasks") or team.HasField("memory_bytes")


def first_word(name: str) -> str:
    """Returns the start of a name, by which the administrators' objects share a budget."""
    return _END_OF_WORD.split(name, maxsplit=1)[0] or name[:1]


def team_identity(teams: TeamsByName, name: str) -> str:
    """Returns what tells a team from all others, including those that have had its name or will have it."""
    return f"{name}/{teams[name].name_reused_at_unix_ms}" if name in teams else name
