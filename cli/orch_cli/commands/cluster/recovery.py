"""``orch cluster unlock|recover|backup|restore``."""

from __future__ import annotations

import argparse
import getpass
import os
import sys
from pathlib import Path
from typing import Final

import orch
from orch_cli.archives import archive_output
from orch_cli.connection import connect
from orch_cli.errors import EXIT_OK, CliError, UsageError, note, warn
from orch_cli.handler import CommandHandler
from orch_cli.options.datastore import add_datastore, datastore
from orch_cli.options.nodes import add_addresses, addresses
from orch_proto import defaults
from orch_rpc.identity import FORMER_MANAGER_ADVICE

_UNLOCK_VARIABLE: Final = "ORCH_UNLOCK_KEY"
_FORGOTTEN: Final = (
    "Nodes stop standalone containers that the cluster no longer knows, and keep their files in volumes named "
    "orphan-*: orch volume ls"
)
_AFTER_RESTORE: Final = f"""\
Nodes that know this address reconnect automatically, unless the root CA was rotated after the backup.
On each node that does not, and on new hosts, run the command from: orch cluster token worker
Do not leave first: tasks keep running if a node rejoins within {defaults.RESTORED_NODE_GRACE_MS // 60_000} minutes.
Remove the nodes that are gone, to replace their tasks now and free their names: orch node rm --force ID
Former managers are workers until promoted.
{_FORGOTTEN}
Users who were removed after the backup are valid again. Remove them again: orch cluster user ls, orch cluster user rm
Certificates that users got after the backup are not valid. Issue new ones: orch cluster user add
If the root CA was rotated after the backup, rotate it again when all nodes are back: orch cluster ca --rotate"""


# ---- unlock and recover ----------------------------------------------------------------------------


def _configure_unlock(parser: argparse.ArgumentParser) -> None:
    parser.epilog = f"Reads the key from {_UNLOCK_VARIABLE} or a prompt, because other users can see arguments."


async def _run_unlock(arguments: argparse.Namespace) -> int:
    key = os.environ.get(_UNLOCK_VARIABLE, "")
    if not key:
        key = getpass.getpass("Unlock key: ") if sys.stdin.isatty() else sys.stdin.readline()
    if not key.strip():
        raise UsageError("cannot unlock", "no key was given", f"set {_UNLOCK_VARIABLE}, or enter the key at the prompt")
    async with orch.connect_daemon(arguments.host) as daemon:
        await daemon.unlock(key.strip())
    print("The manager of this node is unlocked.")
    return EXIT_OK


def _configure_recover(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--force", action="store_true", help="confirm that all other managers will be excluded (required)"
    )


async def _run_recover(arguments: argparse.Namespace) -> int:
    if not arguments.force:
        raise UsageError(
            "cannot recover the cluster without --force",
            "this manager would continue alone; if the others still have a quorum, there would be two "
            "clusters, and changes that only they have would be lost",
            "a cluster on etcd needs no recovery. Otherwise, if most managers are permanently lost, run: "
            "orch cluster recover --force",
        )
    async with orch.connect_daemon(arguments.host) as daemon:
        response = await daemon.recover()
    print(f"Cluster {response.cluster_id} recovered with this node ({response.node_id}) as its only manager.")
    print("To reinstate a lost manager that returns, run orch node demote NODE, then orch node promote NODE.")
    print(_FORGOTTEN)
    warn(FORMER_MANAGER_ADVICE)
    return EXIT_OK


# ---- backup and restore ----------------------------------------------------------------------------


def _configure_backup(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("file", metavar="FILE", help="file to write, readable only by its owner, or - for stdout")


async def _run_backup(arguments: argparse.Namespace) -> int:
    if not arguments.file:
        raise UsageError("cannot create a backup", "the file name is empty", "name a file, or - for standard output")
    with archive_output(arguments.file, durable=True) as stream:
        async with connect(arguments) as cluster:
            await cluster.cluster.backup(stream)
        size = f" ({stream.tell()} bytes)" if stream.seekable() else ""
    say = note if arguments.file in ("-", "/dev/stdout") else print  # standard output may carry the backup
    say(f"Saved the cluster state to {arguments.file}{size}.")
    say("The backup contains all secrets and cluster keys unencrypted. Store it securely.")
    return EXIT_OK


def _configure_restore(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("file", type=Path, metavar="FILE", help="backup file")
    add_addresses(parser)
    add_datastore(parser)


async def _run_restore(arguments: argparse.Namespace) -> int:
    if not os.access(arguments.file, os.R_OK):
        raise CliError(
            "cannot restore", f"{arguments.file} cannot be read", "specify a file created by orch cluster backup"
        )
    with arguments.file.open("rb") as stream:
        async with orch.connect_daemon(arguments.host) as daemon:
            response = await daemon.restore(stream, datastore=datastore(arguments), **addresses(arguments))
    print(f"Cluster {response.cluster_id} is restored; this node ({response.node_id}) is its only manager.")
    print(_AFTER_RESTORE)
    return EXIT_OK


UNLOCK: Final = CommandHandler(_configure_unlock, _run_unlock)
RECOVER: Final = CommandHandler(_configure_recover, _run_recover)
BACKUP: Final = CommandHandler(_configure_backup, _run_backup)
RESTORE: Final = CommandHandler(_configure_restore, _run_restore)
