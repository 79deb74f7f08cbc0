"""``orch cluster lock``: requires a key to decrypt a manager's state when it starts."""

from __future__ import annotations

import argparse
from typing import Final

from orch_cli.connection import calling, control
from orch_cli.errors import EXIT_OK
from orch_cli.handler import CommandHandler
from orch_cli.queries import CALL_TIMEOUT_S
from orch_proto.control_pb2 import (
    UNLOCK_KEY_ACTION_DISABLE,
    UNLOCK_KEY_ACTION_LOCK,
    UNLOCK_KEY_ACTION_ROTATE,
    UNLOCK_KEY_ACTION_SHOW,
    UnlockKeyRequest,
)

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

    action = UNLOCK_KEY_ACTION_LOCK
    if arguments.rotate:
        action = UNLOCK_KEY_ACTION_ROTATE
    elif arguments.show:
        action = UNLOCK_KEY_ACTION_SHOW
    elif arguments.off:
        action = UNLOCK_KEY_ACTION_DISABLE
    async with control(arguments.host) as stub:
        with calling("lock the cluster"):
            response = await stub.UnlockKey(UnlockKeyRequest(action=action), timeout=CALL_TIMEOUT_S)
    if not response.unlock_key:
        if not arguments.quiet:
            print("The cluster is not locked: managers start without a key.")
    elif arguments.quiet or arguments.show:
        print(response.unlock_key)
    else:
        print(_KEY_INSTRUCTIONS.format(key=response.unlock_key))
    return EXIT_OK


LOCK: Final = CommandHandler(_configure_lock, _run_lock)
