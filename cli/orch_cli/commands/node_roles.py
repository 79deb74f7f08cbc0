"""``orch node promote|demote|rm``: changes node roles and cluster membership."""

from __future__ import annotations

import argparse
from typing import Final

from orch_cli.connection import connect
from orch_cli.handler import CommandHandler
from orch_cli.queries import for_each, note


def _configure(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("references", metavar="NODE", nargs="+", help="name, ID, ID prefix or self")


async def _run_promote(arguments: argparse.Namespace) -> int:
    return await _set_roles(arguments, "manager")


async def _run_demote(arguments: argparse.Namespace) -> int:
    return await _set_roles(arguments, "worker")


async def _set_roles(arguments: argparse.Namespace, role: str) -> int:
    last_warnings: list[str] = []
    async with connect(arguments) as cluster:
        change = cluster.nodes.promote if role == "manager" else cluster.nodes.demote

        async def handle(reference: str) -> None:
            if result := await change(reference):
                last_warnings[:] = result.warnings or last_warnings
            print(f"Node {reference} will become a {role}." if result else f"Node {reference} is already a {role}.")

        status = await for_each(arguments.references, handle)
    for text in last_warnings:
        note(f"warning: {text}")
    return status


def _configure_rm(parser: argparse.ArgumentParser) -> None:
    _configure(parser)
    parser.add_argument(
        "-f", "--force", action="store_true", help="remove a node that is not down, or a manager that cannot be demoted"
    )


async def _run_rm(arguments: argparse.Namespace) -> int:
    last_warnings: list[str] = []
    async with connect(arguments) as cluster:

        async def handle(reference: str) -> None:
            last_warnings[:] = await cluster.nodes.remove(reference, force=arguments.force) or last_warnings
            print(reference)

        status = await for_each(arguments.references, handle)
    for text in last_warnings:
        note(f"warning: {text}")
    return status


PROMOTE: Final = CommandHandler(_configure, _run_promote)
DEMOTE: Final = CommandHandler(_configure, _run_demote)
RM: Final = CommandHandler(_configure_rm, _run_rm)
