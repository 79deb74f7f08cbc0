"""``orch team``: manages teams, which own stacks, and their permissions and quotas."""

import argparse
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from orch_cli.connection import connect, for_each
from orch_cli.errors import EXIT_OK, UsageError, note, warn
from orch_cli.handler import CommandHandler
from orch_cli.output.inspection import print_inspected
from orch_cli.output.listing import add_list_options, print_listing
from orch_cli.output.teams import TEAMS, UNLIMITED, team_document, team_text
from orch_compose.syntax.short_forms import parse_port_range
from orch_model.access.privileges import normalize
from orch_model.ingress.parsing import parse_host
from orch_proto.control_pb2 import TeamChange, TeamSummary
from orch_proto.specs_pb2 import Team
from orch_support.text import is_decimal
from orch_support.units import parse_size_bytes

_DEFAULT: Final = "default"


class _ListOption(NamedTuple):
    """A repeatable option of ``orch team create|update`` that adds values to a list field of the team.

    For example, ``--domain`` adds to the team's domains, and the matching ``--domain-rm`` removes from them.
    """

    name: str
    field: str
    metavar: str
    help: str
    normalize: Callable[[str], str] = str


_LISTS: Final = (
    _ListOption(
        "allow",
        "privileges",
        "PRIVILEGE",
        "allow a privilege, such as gpus, or bind:/srv/shop for bind mounts of a directory",
        normalize,
    ),
    _ListOption(
        "domain", "domains", "DOMAIN", "allow routes for a host, or for all subdomains with '*.example.com'", parse_host
    ),
    _ListOption("network", "networks", "NETWORK", "let the team's services join a network that the team does not own"),
    _ListOption(
        "constraint",
        "constraints",
        "CONSTRAINT",
        "restrict the team's tasks and builds to some nodes, as in node.role==worker",
    ),
)


def _configure_settings(parser: argparse.ArgumentParser, *, is_new: bool) -> None:
    if not is_new:
        parser.epilog = "Settings that you leave out stay as they are."
    parser.add_argument(
        "name", metavar="TEAM", help="name of the team; its stacks must be named TEAM, TEAM-* or TEAM_*"
    )
    for option in _LISTS:
        repeatable = partial(parser.add_argument, action="append", default=[], metavar=option.metavar)
        repeatable(f"--{option.name}", help=f"{option.help}; repeatable")
        if not is_new:
            repeatable(f"--{option.name}-rm", help=f"remove a value that --{option.name} added; repeatable")
    parser.add_argument(
        "--ports", metavar="LIST", help=f"all ports that the team may publish, such as 443,8000-8099, or {_DEFAULT}"
    )
    parser.add_argument("--tasks", metavar="COUNT", help=f"quota for the number of tasks, or {UNLIMITED}")
    parser.add_argument(
        "--memory", metavar="SIZE", help=f"quota for the sum of the tasks' memory limits, such as 8G, or {UNLIMITED}"
    )
    parser.add_argument(
        "--userns",
        action=argparse.BooleanOptionalAction,
        help="give the team's new tasks a user namespace, so that their root is not the node's root"
        + (" (default: yes)" if is_new else "; running tasks do not change"),
    )
    parser.add_argument(
        "--adopt",
        action="store_true",
        help="transfer existing stacks and other objects with matching names to the team",
    )
    parser.add_argument(
        "--except",
        dest="kept",
        action="append",
        default=[],
        metavar="STACK",
        help="with --adopt, leave this stack to the administrators; repeatable",
    )
    parser.add_argument(
        "-f",
        "--force",
        action="store_true",
        help="grant permissions even if they let the team's members become administrators",
    )


async def _run_save(arguments: argparse.Namespace, *, is_new: bool) -> int:
    verb = "create" if is_new else "update"
    what = f"cannot {verb} team {arguments.name}"
    if arguments.kept and not arguments.adopt:
        raise UsageError(what, "--except needs --adopt", "add it, or leave out --except")

    def edit(team: Team) -> None:
        if arguments.userns is not None:
            team.userns = arguments.userns
        try:
            _edit_lists(team, arguments)
            _edit_limits(team, arguments)
        except ValueError as error:
            raise UsageError(what, str(error), f"see orch team {verb} --help") from error

    async with connect(arguments) as cluster:
        save = cluster.teams.create if is_new else cluster.teams.update
        change = await save(arguments.name, edit, adopt=arguments.adopt, kept=arguments.kept, force=arguments.force)
    _print_change(arguments.name, change, f"Team {arguments.name} now owns")
    return EXIT_OK


def _edit_lists(team: Team, arguments: argparse.Namespace) -> None:
    for option in _LISTS:
        values = getattr(team, option.field)
        for value in map(option.normalize, getattr(arguments, f"{option.name}_rm", ())):
            if value not in values:
                raise ValueError(f"{value} is not among its {option.field} ({', '.join(values) or 'none'})")
            values.remove(value)
        values.extend(map(option.normalize, getattr(arguments, option.name)))


def _edit_limits(team: Team, arguments: argparse.Namespace) -> None:
    if arguments.tasks == UNLIMITED:
        team.ClearField("tasks")
    elif arguments.tasks is not None:
        if not is_decimal(arguments.tasks):
            raise ValueError(f"{arguments.tasks!r} is not a valid number of tasks")
        team.tasks = int(arguments.tasks)
    if arguments.memory == UNLIMITED:
        team.ClearField("memory_bytes")
    elif arguments.memory is not None:
        team.memory_bytes = parse_size_bytes(arguments.memory)
    if arguments.ports is not None:
        team.ClearField("ports")
    if arguments.ports not in (None, _DEFAULT):
        for part in arguments.ports.split(","):
            first, last = parse_port_range(part.strip())
            team.ports.add(first=first, last=last)


def _print_change(name: str, change: TeamChange, new_owner: str) -> None:
    print(name, flush=True)
    if change.transferred:
        note(f"{new_owner} {', '.join(change.transferred)}.")
    warn(*change.warnings)


def _configure_rm(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("names", nargs="+", metavar="TEAM", help="name of a team")
    parser.add_argument(
        "-f",
        "--force",
        action="store_true",
        help="remove the team even if it has stacks or services, which pass to the administrators",
    )


async def _run_rm(arguments: argparse.Namespace) -> int:
    async with connect(arguments) as cluster:

        async def remove(name: str) -> None:
            _print_change(name, await cluster.teams.remove(name, force=arguments.force), "The administrators now own")

        return await for_each(arguments.names, remove)


async def _run_ls(arguments: argparse.Namespace) -> int:
    async with connect(arguments) as cluster:
        summaries = await cluster.teams.list()
    print_listing(TEAMS, TEAMS.rows(summaries), arguments)
    return EXIT_OK


def _configure_inspect(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("names", nargs="+", metavar="TEAM", help="name of a team")
    parser.add_argument("-f", "--format", default="", help="json or a Go template, instead of text")


async def _run_inspect(arguments: argparse.Namespace) -> int:
    found: list[TeamSummary] = []
    async with connect(arguments) as cluster:

        async def find(name: str) -> None:
            found.append(await cluster.teams.get(name))

        status = await for_each(arguments.names, find)
    if arguments.format:
        print_inspected(arguments, [team_document(summary) for summary in found])
    elif found:
        print("\n\n".join(map(team_text, found)))
    return status


CREATE: Final = CommandHandler(partial(_configure_settings, is_new=True), partial(_run_save, is_new=True))
UPDATE: Final = CommandHandler(partial(_configure_settings, is_new=False), partial(_run_save, is_new=False))
LS: Final = CommandHandler(partial(add_list_options, quiet="names"), _run_ls)
INSPECT: Final = CommandHandler(_configure_inspect, _run_inspect)
RM: Final = CommandHandler(_configure_rm, _run_rm)
