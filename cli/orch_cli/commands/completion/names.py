"""``orch completion names``, which the completion scripts run to list the names of objects."""

import argparse
import asyncio
import os
import re
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

import orch
from orch_cli.commands.completion import CLUSTER_KINDS, KINDS
from orch_cli.errors import EXIT_ERROR, EXIT_OK
from orch_cli.handler import CommandHandler
from orch_cli.parser import parse_global_options
from orch_model.services.modes import is_standalone
from orch_model.templates.placeholders import slot_name
from orch_support.errors import ExplainedError

_TIMEOUT_S: Final = 2
#: Matches names without shell metacharacters. Only these are offered, because bash inserts a name without quotes.
_PLAIN_NAME: Final = re.compile(r"\w[\w.@-]*", re.ASCII)


def _configure(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("kinds", metavar="KIND[,KIND...]", help=", ".join(KINDS))
    parser.add_argument("line", metavar="WORD", nargs=argparse.REMAINDER, help="the words typed so far, from orch on")


async def _run(arguments: argparse.Namespace) -> int:
    """Prints the names of the objects of the requested kinds, one per line, for shell completion.

    Errors are not printed, because the user is in the middle of typing a command.
    """
    with suppress(ExplainedError, OSError):  # OSError includes TimeoutError.
        async with asyncio.timeout(_TIMEOUT_S):
            names = await _list(arguments.kinds.split(","), arguments.line[1:])
        for name in sorted(filter(_PLAIN_NAME.fullmatch, names)):
            print(name)
        return EXIT_OK
    return EXIT_ERROR


async def _list(kinds: list[str], words: list[str]) -> set[str]:
    if kinds == ["context"]:
        return {"default", *orch.ContextStore().names()}
    options, _ = parse_global_options(words)
    # Keep ssh from prompting while the user is typing a command.
    os.environ.update(SSH_ASKPASS_REQUIRE="force", SSH_ASKPASS="false")
    # Stale reads need no leader, so names also complete while the user repairs a cluster.
    async with orch.connect(options.host, stale=True, on_notice=lambda _: None) as cluster:
        return {name for kind in kinds if kind in CLUSTER_KINDS for name in await _names(cluster, kind)}


async def _names(cluster: orch.Client, kind: str) -> Iterable[str]:
    match kind:
        case "container":
            names = [task.service_name for task in await cluster.tasks.list(brief=True) if is_standalone(task)]
        case "task":
            names = [slot_name(task) for task in await cluster.tasks.list(brief=True, desired_state="running")]
        case "stack":
            names = [stack.annotations.name for stack in await cluster.stacks.list(brief=True)]
        case "team":
            names = [summary.team.name for summary in await cluster.teams.list()]
        case "node":
            names = [node.spec.annotations.name or node.description.hostname for node in await cluster.nodes.list()]
        case "user":
            names = [user.name for user in await cluster.cluster.users()]
        case "volume":
            names = [volume.name for volume in await cluster.volumes.list()]
        case _:
            names = [each.spec.annotations.name for each in await getattr(cluster, f"{kind}s").list(brief=True)]
    return names


NAMES: Final = CommandHandler(_configure, _run, options_first=True)
