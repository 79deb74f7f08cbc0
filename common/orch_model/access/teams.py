"""The rules that assign names to teams: team `shop` has `shop`, `shop-*`, `shop_*` and `shop.*`.

These rules decide who owns a new object, the data of a volume, and the name of an image. An owner is written as the
name of a team, or as an empty string for the administrators.
"""

import re
from collections.abc import Iterable, Mapping
from typing import Final

from orch_model.network.ingress import INGRESS_NAME
from orch_model.volumes.drivers import RESERVED_PREFIXES
from orch_proto import defaults
from orch_proto.specs_pb2 import Team

ADMINISTRATORS: Final = ""
#: All teams, by name. Use `get` to look up a team, because indexing a protobuf map adds an entry.
type TeamsByName = Mapping[str, Team]

_TEAM_NAME: Final = re.compile(r"[a-z0-9]+(-[a-z0-9]+)*")
_NAME_LENGTH: Final = 63
_SEPARATORS: Final = ("-", "_", ".")
_END_OF_WORD: Final = re.compile(r"[-_.]|\Z")
#: Names that no team may have, because orch uses them as names or prefixes for the administrators' objects.
_OWN_NAMES: Final = (INGRESS_NAME, defaults.STANDALONE_NETWORK, "container", "service")


def team_name_problem(name: str) -> str:
    """Returns why `name` is not a valid name for a team, or an empty string if it is valid."""
    if len(name) > _NAME_LENGTH or not _TEAM_NAME.fullmatch(name):
        return (
            f"{name!r} is not a valid team name: use up to {_NAME_LENGTH} characters, a-z and 0-9, with - between words"
        )
    if name in _OWN_NAMES or f"{name}-".startswith(RESERVED_PREFIXES):
        return f"orch uses the name {name} for its own objects"
    return ""


def starts_with_team(name: str, team: str) -> bool:
    """Returns whether a name equals a team's name, or starts with it followed by `-`, `_` or `.`.

    For team `shop`, the names `shop`, `shop-test` and `shop_web` match, but `shopping` does not.
    """
    return name == team or name.startswith(tuple(team + separator for separator in _SEPARATORS))


def team_names(team: str) -> str:
    """Returns the name patterns that belong to a team, for messages: "shop, shop-*, shop_* and shop.*"."""
    return f"{team}, {team}-*, {team}_* and {team}.*"


def describe_owner(owner: str) -> str:
    """Returns an owner's name for messages: "team shop", or "the administrators" for an empty owner."""
    return f"team {owner}" if owner else "the administrators"


def is_reserved(name: str, reserved: Iterable[str]) -> bool:
    """Returns whether a name matches an entry of `Team.reserved_names` or `Team.reserved_images`."""
    return any(name.startswith(entry[:-1]) if entry.endswith("*") else name == entry for entry in reserved)


def team_with_name(teams: TeamsByName, name: str) -> Team | None:
    """Returns the team whose name is the prefix of an object's name, or None. At most one team matches.

    The team is returned even if the name is reserved for the administrators.
    """
    for end in _END_OF_WORD.finditer(name[: _NAME_LENGTH + 1]):
        team = teams.get(name[: end.start()])
        if team is not None:
            return team
    return None


def name_owner(teams: TeamsByName, name: str) -> str:
    """Returns the team that owns objects with this name, or `ADMINISTRATORS` ("").

    The administrators own the names that match no team, and the names that are reserved for them.
    """
    team = team_with_name(teams, name)
    return ADMINISTRATORS if team is None or is_reserved(name, team.reserved_names) else team.name


def stated_name(stated: str) -> str:
    """Returns the team name for the value that a certificate or a task's socket gives as its team.

    Certificates and sockets that predate teams give a prefix such as "shop-" (`Team.former_prefix`), so trailing
    separators are removed.
    """
    return stated.rstrip("-_")


def stated_team(teams: TeamsByName, stated: str) -> Team | None:
    """Returns the team that a certificate or a task's socket acts as, or None if no team matches.

    `stated` is the value in the certificate or the socket's settings: the team's name or its `former_prefix`.
    """
    team = teams.get(stated_name(stated))
    return team if team is not None and stated in (team.name, team.former_prefix) else None


def lacks_team(teams: TeamsByName, role: str, stated: str) -> bool:
    """Returns whether a user or a socket names an unknown team, or has the deploy role without a team."""
    if stated:
        return stated_team(teams, stated) is None
    return role == "deploy"


def default_network_name(team: str) -> str:
    """Returns the stored name of the default network, for containers that specify no network.

    Each team has its own default network. An empty `team` means the administrators.
    """
    return f"{stated_name(team)}_{defaults.STANDALONE_NETWORK}" if team else defaults.STANDALONE_NETWORK


def has_quota(team: Team) -> bool:
    """Returns whether a team has a limit on its number of tasks or on its memory."""
    return team.HasField("tasks") or team.HasField("memory_bytes")


def first_word(name: str) -> str:
    """Returns the part of a name before the first `-`, `_` or `.`.

    The administrators' objects have no team, so those with the same first word share a budget, for example of stored
    events or of certificate orders.
    """
    return _END_OF_WORD.split(name, maxsplit=1)[0] or name[:1]


def team_identity(teams: TeamsByName, name: str) -> str:
    """Returns an identifier that tells a team apart from earlier and later teams with the same name.

    For the administrators or an unknown team, the result is `name` itself.
    """
    return f"{name}/{teams[name].name_reused_at_unix_ms}" if name in teams else name
