"""``orch inspect``, and the ``inspect`` command of each kind of object."""

from __future__ import annotations

import argparse
from typing import Final

from orch_cli.connection import control
from orch_cli.handler import CommandHandler
from orch_cli.inspector import InspectedObject, ObjectInspector
from orch_cli.output.inspection import add_inspect_options, print_inspected
from orch_cli.queries import for_each

#: In the order of the search. Images and volumes come last because every node must be asked for them.
_KINDS: Final = ("container", "service", "node", "network", "secret", "config", "stack", "image", "volume")


def _configure(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("references", metavar="NAME", nargs="+", help="name, ID or ID prefix")
    parser.add_argument("--type", choices=(*_KINDS, "task"), help="only this kind of object")
    add_inspect_options(parser)


async def run_inspect(arguments: argparse.Namespace) -> int:
    """Prints the objects that exist and reports those that do not. The command's group gives their kind."""
    kind = getattr(arguments, "type", arguments.command_group)
    found: list[InspectedObject] = []
    async with control(arguments.host) as stub:
        inspector = ObjectInspector(stub, getattr(arguments, "node", ""), docker_form=bool(arguments.format))

        async def handle(reference: str) -> None:
            found.extend(await (inspector.describe(kind, reference) if kind else inspector.search(_KINDS, reference)))

        status = await for_each(arguments.references, handle)
    print_inspected(arguments, [item.value for item in found], [item.document for item in found])
    return status


INSPECT: Final = CommandHandler(_configure, run_inspect)
