"""``orch cluster lock``: requires a key to decrypt a manager's state when it starts."""

from __future__ import annotations

import argparse
from typing import Final

from orch_cli.connection import connect
from orch_cli.errors import EXIT_OK
from orch_cli.handler import CommandHandler

_KEY_INSTRUCTIONS: Final = """\
After a manager restarts, run orch cluster unlock on its host and enter this key:

    {key}

Store the key outside the cluster. Without it, the managers' data cannot be decrypted."""


def _configure_lock(parser: argparse.ArgumentParser) -> None:
    choice = parser.add_mutually_exclusive_group()
    choice.add_argument("--rotate", action="store_true", help="replace the unlock key and invalidate the old one")
    choice.add_argument("--show", action="store_true", help="print the current unlock key")
    choice.add_argument("--off", action="store_true", help="let managers start without a key")
    parser.add_argument("-q", "--quiet", action="store_true", help="print only the key")


async def _run_lock(arguments: argparse.Namespace) -> int:
    async with connect(arguments) as cluster:
        if arguments.rotate:
            key = await cluster.cluster.rotate_unlock_key()
        elif arguments.show:
            key = await cluster.cluster.unlock_key()
        else:
            key = await cluster.cluster.set_autolock(enabled=not arguments.off)
    if not key:
        if not arguments.quiet:
            print("The cluster is not locked: managers start without a key.")
    elif arguments.quiet or arguments.show:
        print(key)
    else:
        print(_KEY_INSTRUCTIONS.format(key=key))
    return EXIT_OK


LOCK: Final = CommandHandler(_configure_lock, _run_lock)
