"""The rule for which names a team may give to the images that it builds or tags.

Managers and nodes apply the same rule.
"""

from dataclasses import dataclass

from orch_model.access.teams import (
    ADMINISTRATORS,
    TeamsByName,
    is_reserved,
    starts_with_team,
    team_with_name,
)
from orch_model.images.registries import DEFAULT_REGISTRY


def repository_of(reference: str) -> str:
    """Returns the short form of a reference's repository: `web` for `docker.io/library/web:1`."""
    path, slash, last = reference.partition("@")[0].rpartition("/")
    name = path + slash + last.partition(":")[0]
    registry, _, rest = name.partition("/")
    if rest and registry in (DEFAULT_REGISTRY, f"index.{DEFAULT_REGISTRY}"):
        name = rest
    return name.removeprefix("library/") if name.count("/") == 1 else name


def tagged_name(reference: str) -> str:
    """Returns the short form of a reference with its tag: `web:latest` for `docker.io/library/web`."""
    last = reference.partition("@")[0].rpartition("/")[2]  # An earlier colon belongs to the registry's port.
    _, _, tag = last.partition(":")
    return f"{repository_of(reference)}:{tag or 'latest'}"


@dataclass(frozen=True, slots=True)
class ImageScope:
    """The image names that a caller may assign, for example by building or tagging an image.

    A team may assign names of the form `STACK_NAME`, where `STACK` starts with the team's name. That is also the
    default name of an image built from a stack file. Matching on the team's name alone would be unsafe: `red` would
    cover `red-cache` and `red.example/web`, which other users expect to pull from a registry.
    """

    #: The caller's team. Empty for an administrator.
    team: str = ""
    #: Repository names that look like the team's but stay with the administrators. See `Team.reserved_images`.
    reserved: tuple[str, ...] = ()

    def refusal(self, reference: str) -> tuple[str, str, str] | None:
        """Returns None if the caller may give an image this name, or else (what failed, why, what to do)."""
        what = f"cannot name an image {reference}"
        name = repository_of(reference)
        if is_reserved(name, self.reserved):
            return what, "that name is reserved for the administrators", "choose another name, or ask an admin"
        if not self.team:
            return None
        if "@" in reference:
            return what, "only a registry can assign a digest", "leave out the @ part"
        is_of_own_stack = "/" not in name and "_" in name and starts_with_team(name, self.team)
        if not is_of_own_stack:
            why = f"other stacks could run it, and team {self.team} builds only {self.team}_* and {self.team}-*_*"
            advice = f"use a name of the form STACK_NAME, such as {self.team}_web:1 (in a Compose file, set image)"
            return what, why, advice
        return None


UNLIMITED = ImageScope()


def image_owner(teams: TeamsByName, reference: str) -> str:
    """Returns the name of the team that may assign an image name, or `ADMINISTRATORS` ("") if no team may."""
    name = repository_of(reference)
    team = team_with_name(teams, name)
    if team is None or ImageScope(team.name, tuple(team.reserved_images)).refusal(name):
        return ADMINISTRATORS
    return team.name
