"""``orch stack history|diff``: lists the releases of a stack, and compares two of them."""

import argparse
from typing import Final

from orch_cli.connection import connect
from orch_cli.errors import EXIT_OK
from orch_cli.handler import CommandHandler
from orch_cli.output.listing import add_list_options, print_listing
from orch_cli.output.objects import add_json_option, print_json
from orch_cli.output.plan import format_changes
from orch_cli.output.releases import HISTORY as HISTORY_COLUMNS
from orch_cli.output.releases import history_rows


def release_number(text: str) -> int:
    """Parses a command-line argument as the number of a stack's release, which is a positive integer."""
    if not (text.isascii() and text.isdigit() and 0 < int(text) < 2**32):
        raise argparse.ArgumentTypeError(f"{text!r} is not a release number; orch stack history lists them")
    return int(text)


def _configure_history(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("stack", metavar="STACK", help="name or ID of the stack")
    add_history_options(parser)


def add_history_options(parser: argparse.ArgumentParser) -> None:
    """Adds the output options that `run_history` reads."""
    add_list_options(parser, quiet="release numbers", no_trunc=True)


async def run_history(arguments: argparse.Namespace) -> int:
    """Lists the releases of the stack ``arguments.stack``, and returns the exit status."""
    async with connect(arguments) as cluster:
        releases = await cluster.stacks.history(arguments.stack)
    rows = history_rows(releases, in_full=arguments.no_trunc or arguments.format != "table")
    print_listing(HISTORY_COLUMNS, rows, arguments)
    return EXIT_OK


def _configure_diff(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("stack", metavar="STACK", help="name or ID of the stack")
    for name, text in (("old", "the release that a rollback would restore"), ("new", "what runs now")):
        parser.add_argument(
            name, metavar=name.upper(), type=release_number, nargs="?", default=0, help=f"a release (default: {text})"
        )
    add_json_option(parser)


async def _run_diff(arguments: argparse.Namespace) -> int:
    async with connect(arguments) as cluster:
        response = await cluster.stacks.diff(arguments.stack, arguments.old, arguments.new)
    if arguments.format == "json":
        print_json(response)
        return EXIT_OK
    span = f"from release {response.from_release} to " + (f"release {arguments.new}" if arguments.new else "what runs")
    lines = format_changes(response.changes)
    print(f"Changes {span}:" if lines else f"No changes {span}", *lines, sep="\n")
    return EXIT_OK


HISTORY: Final = CommandHandler(_configure_history, run_history)
DIFF: Final = CommandHandler(_configure_diff, _run_diff)
