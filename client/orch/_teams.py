"""The `client.teams` handle, which manages teams."""

import builtins
import shlex
from collections.abc import Callable, Sequence

from orch._connection.connection import Connection
from orch._objects import repeat_if_out_of_date
from orch_proto.control_pb2 import ListTeamsRequest, RemoveTeamRequest, SetTeamRequest, TeamChange, TeamSummary
from orch_proto.specs_pb2 import Team
from orch_rpc.errors import AlreadyExists, NotFound, rpc_errors


class Teams:
    """Manages teams, with their permissions and quotas. Only administrators can make changes."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    async def list(self) -> builtins.list[TeamSummary]:
        """Returns the teams with their members, stacks and usage. A member of a team gets only that team."""
        with rpc_errors("list the teams"):
            return list((await self._connection.control.ListTeams(ListTeamsRequest())).teams)

    async def get(self, name: str) -> TeamSummary:
        """Returns one team with its members, stacks and usage.

        Raises:
            NotFound: there is no such team, or the caller may not see it.
        """
        for summary in await self.list():
            if summary.team.name == name:
                return summary
        raise NotFound(f"cannot find team '{name}'", "no team has this name", "list them with orch team ls")

    async def create(
        self,
        name: str,
        edit: Callable[[Team], object] | None = None,
        *,
        adopt: bool = False,
        kept: Sequence[str] = (),
        force: bool = False,
    ) -> TeamChange:
        """Creates a team. Its tasks get a user namespace by default, unless `edit` sets `userns` to False.

        Args:
            name: the team's name, such as ``shop``. The team's stacks are then named ``shop``, ``shop-*`` and
                ``shop_*``.
            edit: a function that modifies the team's permissions and quota in place. It is called again after a
                concurrent change.
            adopt: transfer the administrators' existing objects whose names match the team's to the team.
            kept: with `adopt`, the stacks, and the services outside stacks, that stay with the administrators.
            force: accept privileges that effectively make the team's members administrators.

        Raises:
            AlreadyExists: a team has this name.
            InvalidArgument: a setting is not valid.
            FailedPrecondition: the team overlaps with another team, `adopt` or `force` is needed, or a service would
                exceed the team's permissions or quota.
        """
        return await self._save(name, edit, adopt=adopt, kept=kept, force=force, is_new=True)

    async def update(
        self,
        name: str,
        edit: Callable[[Team], object] | None = None,
        *,
        adopt: bool = False,
        kept: Sequence[str] = (),
        force: bool = False,
    ) -> TeamChange:
        """Updates a team's permissions and quota, by calling `edit` to modify them in place.

        The arguments and errors are those of `create`, except that the team must exist, or `NotFound` is raised. A
        change of `userns` applies only to new tasks.
        """
        return await self._save(name, edit, adopt=adopt, kept=kept, force=force, is_new=False)

    async def _save(
        self,
        name: str,
        edit: Callable[[Team], object] | None,
        *,
        adopt: bool,
        kept: Sequence[str],
        force: bool,
        is_new: bool,
    ) -> TeamChange:
        action = f"{'create' if is_new else 'update'} the team {name}"

        async def attempt() -> TeamChange:
            # The manager refuses the request if `previous` is out of date, so these checks cannot lose a race.
            previous = next((summary.team for summary in await self.list() if summary.team.name == name), None)
            if is_new and previous is not None:
                raise AlreadyExists(f"cannot {action}", "it already exists", f"change it with: orch team update {name}")
            if not is_new and previous is None:
                advice = f"create it with: orch team create {shlex.quote(name)}"
                raise NotFound(f"cannot {action}", "there is no such team", advice)
            request = SetTeamRequest(
                team=previous or Team(name=name), previous=previous, adopt=adopt, kept=kept, force=force
            )
            if edit is not None:
                edit(request.team)
            with rpc_errors(action):
                return await self._connection.control.SetTeam(request)

        return await repeat_if_out_of_date(attempt)

    async def remove(self, name: str, *, force: bool = False) -> TeamChange:
        """Removes a team, and transfers its objects to the administrators.

        Raises:
            NotFound: there is no such team.
            FailedPrecondition: the team has members, or it has stacks or services and `force` is not set.
        """
        with rpc_errors(f"remove the team {name}"):
            return await self._connection.control.RemoveTeam(RemoveTeamRequest(name=name, force=force))
