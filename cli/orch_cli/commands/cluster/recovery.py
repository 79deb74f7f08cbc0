"""``orch cluster join|unlock|recover|backup|restore``."""

from __future__ import annotations

import argparse
import getpass
import os
import sys
from pathlib import Path
from typing import Final

import orch
from orch_cli.connection import connect
from orch_cli.errors import EXIT_OK, CliError, UsageError
from orch_cli.handler import CommandHandler
from orch_proto.specs_pb2 import NODE_ROLE_MANAGER, NodeAvailability
from orch_support.state_files import replacing

_UNLOCK_VARIABLE: Final = "ORCH_UNLOCK_KEY"


def _add_addresses(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--advertise-addr", default="", metavar="HOST[:PORT]", help="address at which other nodes reach this node"
    )
    parser.add_argument("--listen-addr", default="", metavar="HOST[:PORT]", help="address on which the manager listens")
    parser.add_argument(
        "--data-path-addr", default="", metavar="ADDRESS", help="address or interface for traffic between tasks"
    )


# ---- join ----------------------------------------------------------------------------------------


def _configure_join(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("manager", metavar="HOST[:PORT]", help="address of any manager")
    parser.add_argument("--token", required=True, help="join token, which determines the role; - reads it from stdin")
    parser.add_argument(
        "--availability", choices=("active", "pause", "drain"), default="active", help="whether the node accepts tasks"
    )
    _add_addresses(parser)


async def _run_join(arguments: argparse.Namespace) -> int:
    token = sys.stdin.readline().strip() if arguments.token == "-" else arguments.token  # noqa: S105 -- not a secret
    async with orch.connect_daemon(arguments.host) as daemon:
        response = await daemon.join(
            arguments.manager,
            token,
            advertise_address=arguments.advertise_addr,
            listen_address=arguments.listen_addr,
            data_path_address=arguments.data_path_addr,
            availability=NodeAvailability.Value(f"NODE_AVAILABILITY_{arguments.availability.upper()}"),
        )
    role = "manager" if response.role == NODE_ROLE_MANAGER else "worker"
    print(f"This node ({response.node_id}) joined the cluster as a {role}.")
    return EXIT_OK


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
            "if most managers are permanently lost, run: orch cluster recover --force",
        )
    async with orch.connect_daemon(arguments.host) as daemon:
        response = await daemon.recover()
    print(f"Cluster {response.cluster_id} recovered with this node ({response.node_id}) as its only manager.")
    print("To reinstate a lost manager that returns, run orch node demote NODE, then orch node promote NODE.")
    return EXIT_OK


# ---- backup and restore ----------------------------------------------------------------------------


def _configure_backup(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "file", type=Path, metavar="FILE", help="file to create or overwrite, readable only by its owner"
    )


async def _run_backup(arguments: argparse.Namespace) -> int:
    path: Path = arguments.file
    try:
        with replacing(path) as stream:
            async with connect(arguments) as cluster:
                await cluster.cluster.backup(stream)
            size = stream.tell()
    except OSError as error:
        raise CliError(
            "cannot write the backup", f"{path}: {error.strerror or error}", "choose another file"
        ) from error
    print(f"Saved the cluster state to {path} ({size} bytes).")
    print("The backup contains all secrets and cluster keys unencrypted. Store it securely.")
    return EXIT_OK


def _configure_restore(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("file", type=Path, metavar="FILE", help="backup file")
    _add_addresses(parser)


async def _run_restore(arguments: argparse.Namespace) -> int:
    if not os.access(arguments.file, os.R_OK):
        raise CliError(
            "cannot restore", f"{arguments.file} cannot be read", "specify a file created by orch cluster backup"
        )
    with arguments.file.open("rb") as stream:
        async with orch.connect_daemon(arguments.host) as daemon:
            response = await daemon.restore(
                stream,
                advertise_address=arguments.advertise_addr,
                listen_address=arguments.listen_addr,
                data_path_address=arguments.data_path_addr,
            )
    print(f"Cluster {response.cluster_id} is restored; this node ({response.node_id}) is its only manager.")
    print("Nodes that know this address reconnect automatically. Former managers are workers until promoted.")
    print("Remove the nodes that are gone, to free their names: orch node rm --force ID")
    print("On new hosts, and on workers that know another address, run the command from: orch cluster token worker")
    return EXIT_OK


JOIN: Final = CommandHandler(_configure_join, _run_join)
UNLOCK: Final = CommandHandler(_configure_unlock, _run_unlock)
RECOVER: Final = CommandHandler(_configure_recover, _run_recover)
BACKUP: Final = CommandHandler(_configure_backup, _run_backup)
RESTORE: Final = CommandHandler(_configure_restore, _run_restore)
