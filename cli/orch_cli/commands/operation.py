"""``orch operation``: lists, follows and cancels the moves, restores, failovers and backups of volumes."""

import argparse
from typing import Final

from orch import TransferProgress
from orch_cli.connection import connect, for_each
from orch_cli.errors import EXIT_OK
from orch_cli.handler import CommandHandler
from orch_cli.output.listing import Column, Listing, add_list_options, print_listing
from orch_cli.output.transfers import transfer_display
from orch_cli.output.units import format_ago
from orch_model.enums import enum_word
from orch_model.volumes.operations import is_open
from orch_proto.objects_pb2 import Operation
from orch_support.text import first_few

_VOLUMES_SHOWN: Final = 4


_OPERATIONS: Final = Listing[Operation](
    columns=(
        Column("ID", "ID", lambda operation: operation.id),
        Column("Kind", "KIND", lambda operation: enum_word(Operation.Kind, operation.kind)),
        Column("Volumes", "VOLUMES", lambda operation: first_few(operation.volumes, _VOLUMES_SHOWN) or "all"),
        Column("State", "STATE", lambda operation: enum_word(Operation.Phase, operation.phase)),
        Column("Started", "STARTED", lambda operation: format_ago(operation.meta.created_at_unix_ms)),
        Column("Author", "BY", lambda operation: operation.author or "orch"),
        Column("Error", "ERROR", lambda operation: operation.error.why),
    ),
    quiet="ID",
)


def _configure_ls(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("-a", "--all", action="store_true", help="also show the operations that have recently ended")
    add_list_options(parser, quiet="IDs")


async def _run_ls(arguments: argparse.Namespace) -> int:
    async with connect(arguments) as cluster:
        operations = [each for each in await cluster.operations.list() if arguments.all or is_open(each)]
    print_listing(_OPERATIONS, _OPERATIONS.rows(operations), arguments)
    return EXIT_OK


def _configure_wait(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("id", metavar="ID", help="ID of the operation, or its first characters")


async def _run_wait(arguments: argparse.Namespace) -> int:
    async with connect(arguments) as cluster:
        with transfer_display() as show:
            show(TransferProgress(operation_id=arguments.id))
            await cluster.operations.wait(arguments.id, on_progress=show)
    print(f"Operation {arguments.id} has succeeded.")
    return EXIT_OK


def _configure_cancel(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("ids", metavar="ID", nargs="+", help="ID of an operation, or its first characters")


async def _run_cancel(arguments: argparse.Namespace) -> int:
    async with connect(arguments) as cluster:

        async def cancel(operation_id: str) -> None:
            print((await cluster.operations.cancel(operation_id)).id, flush=True)

        return await for_each(arguments.ids, cancel)


CANCEL: Final = CommandHandler(_configure_cancel, _run_cancel)
LS: Final = CommandHandler(_configure_ls, _run_ls)
WAIT: Final = CommandHandler(_configure_wait, _run_wait)
