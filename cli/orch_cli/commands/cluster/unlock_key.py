"""``orch cluster unlock-key``: shows or rotates the unlock key.

In a cluster with autolock, a manager needs this key after a restart to decrypt its state.
"""

import argparse
from typing import Final

from orch_cli.connection import connect
from orch_cli.errors import EXIT_OK
from orch_cli.handler import CommandHandler

_KEY_INSTRUCTIONS: Final = """\
After a manager restarts, run orch cluster unlock on its host and enter this key:

    {key}

Store the key outside the cluster. Without it, the managers' data cannot be decrypted."""


def print_unlock_key(key: str) -> None:
    """Prints the unlock key with instructions. If the key is empty, says that the cluster is not locked."""
    print(_KEY_INSTRUCTIONS.format(key=key) if key else "The cluster is not locked: managers start without a key.")


def _configure(parser: argparse.ArgumentParser) -> None:
    parser.epilog = "To lock the cluster, run: orch cluster update --autolock"
    parser.add_argument("--rotate", action="store_true", help="replace the unlock key and invalidate the old one")
    parser.add_argument("-q", "--quiet", action="store_true", help="print only the key")


async def _run(arguments: argparse.Namespace) -> int:
    async with connect(arguments) as cluster:
        key = await (cluster.cluster.rotate_unlock_key() if arguments.rotate else cluster.cluster.unlock_key())
    if not arguments.quiet:
        print_unlock_key(key)
    elif key:
        print(key)
    return EXIT_OK


UNLOCK_KEY: Final = CommandHandler(_configure, _run)
