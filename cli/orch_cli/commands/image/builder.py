"""``orch builder``: what builds leave on the nodes to be quicker next time."""

from __future__ import annotations

import argparse
from collections.abc import Mapping
from typing import Final

from orch_cli.verbs import Verb


def _configure_prune(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("-a", "--all", action="store_true", help="as docker's; orch removes all that no build uses")
    parser.add_argument("-f", "--force", action="store_true", help="as docker's; orch does not ask in any case")
    parser.add_argument("--node", default="", metavar="NODE", help="on this node; else on all")


async def _run_prune(arguments: argparse.Namespace) -> int:
    from orch_cli.commands.image.manage import prune_nodes
    from orch_proto.node_pb2 import ImagePruneCall

    return await prune_nodes(arguments, [ImagePruneCall(only_build_cache=True)], "remove the build cache")


VERBS: Final[Mapping[str, Verb]] = {"prune": Verb(_configure_prune, _run_prune)}
