"""``orch inspect``."""

from __future__ import annotations

import argparse
from typing import Final

from orch_cli.handler import CommandHandler
from orch_cli.inspector import KINDS, run_inspect
from orch_cli.output.inspection import add_inspect_options


def _configure(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("references", metavar="NAME", nargs="+", help="name, ID or ID prefix")
    parser.add_argument("--type", choices=(*KINDS, "task"), help="only this kind of object")
    add_inspect_options(parser)


INSPECT: Final = CommandHandler(_configure, run_inspect)
