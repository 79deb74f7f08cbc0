"""Validates a team's settings, and finds overlaps with the settings of other teams."""

from collections.abc import Iterator
from itertools import product

from orch_model.access.permissions import directories_of, format_ports
from orch_model.access.privileges import ADMIN_SOCKET, paths_overlap, privilege_problem
from orch_model.access.teams import starts_with_team, team_name_problem, team_names
from orch_model.ingress.rules import domain_covers
from orch_model.ingress.syntax import is_valid_host
from orch_model.services.constraints import ConstraintSyntaxError, parse
from orch_proto.specs_pb2 import Team


def team_problems(team: Team) -> Iterator[str]:
    """Yields a message for each of a team's settings that is not valid."""
    yield from filter(None, [team_name_problem(team.name), *map(privilege_problem, team.privileges)])
    if ADMIN_SOCKET in team.privileges:
        yield f"a team's socket acts as that team, so it cannot have {ADMIN_SOCKET}"
    for domain in team.domains:
        if not is_valid_host(domain):
            yield f"{domain!r} is not a valid domain: write '*.example.com' or a host"
    for item in team.ports:
        if item.first > item.last:  # The range 0-0 is valid, and allows no port.
            yield f"{item.first}-{item.last} is not a valid port range: write 8000-8099"
    for text in team.constraints:
        try:
            parse(text)
        except ConstraintSyntaxError as error:
            yield f"placement constraint {error}"


def overlaps(team: Team, other: Team) -> Iterator[str]:
    """Yields a message for each overlap between two teams' names, host directories, domains and ports.

    Directories may overlap if both teams can only read them.
    """
    if starts_with_team(team.name, other.name) or starts_with_team(other.name, team.name):
        yield f"its names overlap with those of team {other.name} ({team_names(other.name)})"
    for (path, writes), (theirs, they_write) in product(directories_of(team), directories_of(other)):
        if (writes or they_write) and paths_overlap(path, theirs):
            yield f"directory {path} overlaps with {theirs} of team {other.name}"
    for domain, theirs in product(team.domains, other.domains):
        if domain_covers(domain, theirs) or domain_covers(theirs, domain):
            yield f"domain {domain} overlaps with {theirs} of team {other.name}"
    if any(one.first <= two.last and two.first <= one.last for one, two in product(team.ports, other.ports)):
        yield f"its ports overlap with those of team {other.name} ({format_ports(other)})"
