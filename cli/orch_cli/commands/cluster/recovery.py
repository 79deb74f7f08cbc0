"""Commands for disaster recovery: ``orch cluster unlock|recover|restore`` and ``orch backup save``."""

import argparse
import getpass
import os
import shlex
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import orch
from orch_cli.archives import archive_output
from orch_cli.commands.backup_target import add_target_options, has_target_options, read_recovery_key, read_target
from orch_cli.commands.cluster.restore_checklist import remaining_steps
from orch_cli.commands.cluster.restored_data import VolumeRestores, name_images
from orch_cli.connection import connect, print_notice
from orch_cli.errors import EXIT_OK, CliError, UsageError, note, warn
from orch_cli.handler import CommandHandler
from orch_cli.options.datastore import add_datastore, datastore
from orch_cli.options.nodes import add_addresses, addresses
from orch_cli.options.values import parse_time
from orch_cli.output.escaping import escape_line
from orch_cli.output.transfers import transfer_display
from orch_cli.output.units import format_time
from orch_cli.questions import add_yes_option, ask
from orch_model.backups.recovery_mode import is_in_recovery_mode
from orch_proto.daemon_pb2 import NodeInfoResponse
from orch_proto.specs_pb2 import NODE_ROLE_MANAGER, NODE_ROLE_WORKER
from orch_rpc.identity import FORMER_MANAGER_ADVICE

_UNLOCK_VARIABLE: Final = "ORCH_UNLOCK_KEY"
_RECOVERY_RISK: Final = (
    "this manager would continue alone; if the others still have a quorum, there would be two clusters, "
    "and changes that only they have would be lost"
)
_FORGOTTEN: Final = (
    "Nodes stop standalone containers that the cluster no longer knows, and keep their files in volumes named "
    "orphan-*: orch volume ls"
)
_RESTORE_RISK: Final = "this worker would replace its managers; if one of them still runs, there would be two clusters"
_CANNOT_RESTORE: Final = "cannot restore the cluster"


def _read_key(prompt: str) -> str:
    return getpass.getpass(prompt) if sys.stdin.isatty() else sys.stdin.readline()


# ---- unlock and recover ----------------------------------------------------------------------------


def _configure_unlock(parser: argparse.ArgumentParser) -> None:
    parser.epilog = f"Reads the key from {_UNLOCK_VARIABLE} or a prompt, because other users can see arguments."


async def _run_unlock(arguments: argparse.Namespace) -> int:
    key = os.environ.get(_UNLOCK_VARIABLE, "")
    if not key:
        key = _read_key("Unlock key: ")
    if not key.strip():
        raise UsageError("cannot unlock", "no key was given", f"set {_UNLOCK_VARIABLE}, or enter the key at the prompt")
    async with orch.connect_daemon(arguments.host, on_notice=print_notice) as daemon:
        await daemon.unlock(key.strip())
    print("The manager of this node is unlocked.")
    return EXIT_OK


def _configure_recover(parser: argparse.ArgumentParser) -> None:
    parser.epilog = "Use this only if most managers are permanently lost. A cluster on etcd needs no recovery."
    add_yes_option(parser, "excluding all other managers")


async def _run_recover(arguments: argparse.Namespace) -> int:
    what = "the cluster was not recovered"
    question = f"If you recover the cluster, {_RECOVERY_RISK}.\nAre most managers permanently lost?"
    if not arguments.yes and not ask(question, what, _RECOVERY_RISK):
        raise CliError(what)
    async with orch.connect_daemon(arguments.host, on_notice=print_notice) as daemon:
        response = await daemon.recover()
    print(f"Cluster {response.cluster_id} recovered with this node ({response.node_id}) as its only manager.")
    print("To reinstate a lost manager that returns, run orch node demote NODE, then orch node promote NODE.")
    print(_FORGOTTEN)
    warn(FORMER_MANAGER_ADVICE)
    return EXIT_OK


# ---- backup and restore ----------------------------------------------------------------------------


def _configure_save(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("file", metavar="FILE", help="file to write, readable only by its owner, or - for stdout")


async def _run_save(arguments: argparse.Namespace) -> int:
    if not arguments.file:
        raise UsageError("cannot create a backup", "the file name is empty", "name a file, or - for standard output")
    with archive_output(arguments.file, durable=True) as stream:
        async with connect(arguments) as cluster:
            await cluster.cluster.backup(stream)
        size = f" ({stream.tell()} bytes)" if stream.seekable() else ""
    # Messages go to standard error if the backup goes to standard output.
    say = note if arguments.file in ("-", "/dev/stdout") else print
    say(f"Saved the cluster state to {arguments.file}{size}.")
    say("The backup contains all secrets and cluster keys unencrypted. Store it securely.")
    return EXIT_OK


def _configure_restore(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("file", nargs="?", type=Path, metavar="FILE", help="a file from orch backup save")
    text = "restore from this backup target, including images and volumes; asks for the recovery key"
    parser.add_argument("--from", dest="target", metavar="TARGET", help=text)
    text = "with --from, on a new host: keep the old nodes and their volumes, if only the managers were lost"
    parser.add_argument("--keep-nodes", action="store_true", help=text)
    text = "with --from: restore the state as of this time, such as 3h (ago); volumes still get their newest backup"
    parser.add_argument("--at", default="", metavar="TIME", help=text)
    add_yes_option(parser, "a surviving worker replaces its managers, which must be switched off")
    add_target_options(parser)
    add_addresses(parser)
    add_datastore(parser)


async def _run_restore(arguments: argparse.Namespace) -> int:
    if (arguments.file is None) == (arguments.target is None):
        raise UsageError("cannot restore", "it needs one source", "name either a file, or a backup target with --from")
    if arguments.target is not None:
        return await _restore_from_target(arguments)
    if arguments.at:
        raise UsageError("cannot restore", "a file has only one state", "leave out --at")
    if has_target_options(arguments):
        raise UsageError("cannot restore", "a file needs no credentials or key", "name a backup target with --from")
    if not os.access(arguments.file, os.R_OK) or arguments.file.is_dir():
        advice = "specify a file created by orch backup save, or a backup target with --from"
        raise CliError("cannot restore", f"{arguments.file} cannot be read", advice)
    with arguments.file.open("rb") as stream:
        async with orch.connect_daemon(arguments.host, on_notice=print_notice) as daemon:
            await _confirm_takeover(daemon, await daemon.info(), arguments)
            response = await daemon.restore(stream, datastore=datastore(arguments), **addresses(arguments))
    print(f"Cluster {response.cluster_id} is restored; this node ({response.node_id}) is its only manager.")
    for text in response.notes:
        print(text)
    async with connect(arguments) as cluster:
        _print_steps(await remaining_steps(cluster, response.node_id, {}, has_lost_hosts=False))
    return EXIT_OK


async def _confirm_takeover(daemon: orch.Daemon, node: NodeInfoResponse, arguments: argparse.Namespace) -> None:
    """Asks on a worker whether the managers are switched off. orchd refuses in any case while one of them answers."""
    if node.role != NODE_ROLE_WORKER or arguments.yes:
        return
    await daemon.check_restore()
    question = (
        f"No manager answers at {', '.join(node.manager_addresses)}. If you restore the cluster, {_RESTORE_RISK}.\n"
        "Are the old managers switched off?"
    )
    if not ask(question, _CANNOT_RESTORE, _RESTORE_RISK):
        raise CliError("the cluster was not restored")


def _print_steps(steps: Sequence[str]) -> None:
    print("\nWhat remains to do:" if steps else "\nNothing remains to do.")
    for number, step in enumerate(steps, start=1):
        print(f"{number:3}. {escape_line(step)}", flush=True)


async def _cluster_is_in_recovery_mode(arguments: argparse.Namespace) -> bool:
    async with connect(arguments) as cluster:
        return is_in_recovery_mode((await cluster.cluster.info()).cluster)


async def _restore_from_target(arguments: argparse.Namespace) -> int:
    node_id = await _restore_state(arguments)
    command = shlex.join(["orch", *sys.argv[1:]])
    note(f"If this is interrupted, continue with: {command}")
    async with connect(arguments) as cluster:
        missing_images = await name_images(cluster)
        failures = await VolumeRestores(cluster, node_id).run()
        steps = await remaining_steps(cluster, node_id, failures, has_lost_hosts=not arguments.keep_nodes)
    _print_steps([*missing_images, *steps])
    if missing_images or failures:
        advice = f"remove the causes above, and before you resume backups, run again: {command}"
        raise CliError("the restore is incomplete", "some volumes or images are still missing", advice)
    return EXIT_OK


async def _restore_state(arguments: argparse.Namespace) -> str:
    """Restores the images and the cluster state from the backup target, and returns this node's ID.

    If an earlier attempt has already restored the state on this node, that state is kept and only the images are
    restored.
    """
    at = parse_time(arguments.at)
    target = read_target(arguments.target, arguments)
    async with orch.connect_daemon(arguments.host, on_notice=print_notice) as daemon:
        node = await daemon.info()
        if node.role == NODE_ROLE_MANAGER and not await _cluster_is_in_recovery_mode(arguments):
            advice = "run this on a new host; to bring back one volume, use orch volume restore"
            raise CliError(_CANNOT_RESTORE, f"this node is already in cluster {node.cluster_id}", advice)
        await _confirm_takeover(daemon, node, arguments)
        key = read_recovery_key(arguments) or _read_key("Recovery key: ").strip()
        if not key:
            raise UsageError(_CANNOT_RESTORE, "no recovery key was given", "enter it at the prompt, or use --key-file")
        reports = daemon.restore_from(
            target, key, at=at, keep_nodes=arguments.keep_nodes, datastore=datastore(arguments), **addresses(arguments)
        )
        with transfer_display() as show:
            async for report in reports:
                if report.warning:
                    warn(report.warning)
                elif report.message:
                    show(orch.TransferProgress(report.message))
                elif report.HasField("transfer"):
                    show(orch.TransferProgress(counts=report.transfer))
    result = report.result
    if not result.state_time_unix_ms:
        if at:
            warn("this host keeps the state that it has already restored; for another, use --at on a new host")
        print(f"Continuing the restore of cluster {result.cluster_id}.", flush=True)
    else:
        moment = format_time(result.state_time_unix_ms)
        print(f"Restored cluster {result.cluster_id} as of {moment}, with this node as its only manager.", flush=True)
        for text in result.notes:
            print(text, flush=True)
    return result.node_id


UNLOCK: Final = CommandHandler(_configure_unlock, _run_unlock)
RECOVER: Final = CommandHandler(_configure_recover, _run_recover)
SAVE: Final = CommandHandler(_configure_save, _run_save)
RESTORE: Final = CommandHandler(_configure_restore, _run_restore)
