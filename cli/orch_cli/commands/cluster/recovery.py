"""Commands for disaster recovery: ``orch cluster unlock|recover|restore`` and ``orch backup save``."""

from __future__ import annotations

import argparse
import getpass
import os
import sys
from pathlib import Path
from typing import Final

import orch
from orch_cli.archives import archive_output
from orch_cli.commands.backup_target import add_target_options, has_target_options, read_recovery_key, read_target
from orch_cli.commands.cluster.restored_data import DataRestore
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
from orch_model.services.modes import is_stopped
from orch_proto import defaults
from orch_proto.specs_pb2 import NODE_ROLE_MANAGER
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
_AFTER_RESTORE: Final = f"""\
Nodes that know this address reconnect automatically, unless the root CA was rotated after the backup.
On each node that does not, and on new hosts, run the command from: orch cluster token worker
Do not leave first: tasks keep running if a node rejoins within {defaults.RESTORED_NODE_GRACE_MS // 60_000} minutes.
Remove the nodes that are gone, to replace their tasks now and free their names: orch node rm --force ID
Former managers are workers until promoted. The join tokens are new.
Nodes that were removed after the backup can connect again. Remove them again: orch node ls, orch node rm --force ID
{_FORGOTTEN}
Users who were removed after the backup are valid again. Remove them again: orch user ls, orch user rm
Certificates that users got after the backup are not valid. Issue new ones: orch user create
If the root CA was rotated after the backup, rotate it again when all nodes are back: orch cluster ca --rotate"""
_AFTER_TOTAL_LOSS: Final = """\
The old nodes are removed. To add hosts: orch node add, or orch cluster token worker
Users who were removed after the backup are valid again. Check them: orch user ls"""
_LOCKED: Final = """\
After a restart, this manager needs the unlock key from the time of the backup. Save it now: orch cluster unlock-key"""
_PAUSED: Final = "Backups and scheduled jobs are paused. Unless this is a rehearsal, run: orch backup resume"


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
    text = "with --from: keep the old nodes and their volumes; use it if only the managers were lost"
    parser.add_argument("--keep-nodes", action="store_true", help=text)
    text = "with --from: restore the state as of this time, such as 3h (ago); volumes still get their newest backup"
    parser.add_argument("--at", default="", metavar="TIME", help=text)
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
            response = await daemon.restore(stream, datastore=datastore(arguments), **addresses(arguments))
    print(f"Cluster {response.cluster_id} is restored; this node ({response.node_id}) is its only manager.")
    print(*response.notes, _AFTER_RESTORE, sep="\n")
    await _print_reminders(arguments)
    return EXIT_OK


async def _print_reminders(arguments: argparse.Namespace) -> None:
    """Prints what the administrator still has to do after a cluster restore.

    Depending on the restored state, that is to save the unlock key, start stopped services and resume backups.
    """
    async with connect(arguments) as client:
        cluster = (await client.cluster.info()).cluster
        stopped = sorted(each.spec.annotations.name for each in await client.services.list() if is_stopped(each))
    if cluster.spec.autolock:
        print(_LOCKED)
    if stopped:
        print(f"These services were stopped at the backup, and wait for orch stack start: {', '.join(stopped)}")
    if is_in_recovery_mode(cluster):
        print(_PAUSED, flush=True)


async def _cluster_is_in_recovery_mode(arguments: argparse.Namespace) -> bool:
    async with connect(arguments) as cluster:
        return is_in_recovery_mode((await cluster.cluster.info()).cluster)


async def _restore_from_target(arguments: argparse.Namespace) -> int:
    node_id = await _restore_state(arguments)
    async with connect(arguments) as cluster:
        data = DataRestore(cluster, node_id)
        await data.run(keeps_nodes=arguments.keep_nodes)
    if data.failures or data.gaps:
        print("\nNot restored:")
        for line in (*data.failures, *data.gaps):
            print(f"  {escape_line(line)}")
    print(f"\n{_AFTER_RESTORE if arguments.keep_nodes else _AFTER_TOTAL_LOSS}")
    await _print_reminders(arguments)
    if data.failures:
        advice = "remove the causes above, and repeat this command before you resume backups"
        raise CliError("the restore is incomplete", "some volumes or images are still missing", advice)
    return EXIT_OK


async def _restore_state(arguments: argparse.Namespace) -> str:
    """Restores the images and the cluster state from the backup target, and returns this node's ID.

    If an earlier attempt has already restored the state on this node, that state is kept and only the images are
    restored.
    """
    what = "cannot restore the cluster"
    at = parse_time(arguments.at)
    target = read_target(arguments.target, arguments)
    async with orch.connect_daemon(arguments.host, on_notice=print_notice) as daemon:
        node = await daemon.info()
        is_continued = node.role == NODE_ROLE_MANAGER and await _cluster_is_in_recovery_mode(arguments)
        if node.cluster_id and not is_continued:
            advice = "run this on a new host; to bring back one volume, use orch volume restore"
            raise CliError(what, f"this node is already in cluster {node.cluster_id}", advice)
        key = read_recovery_key(arguments) or _read_key("Recovery key: ").strip()
        if not key:
            raise UsageError(what, "no recovery key was given", "enter it at the prompt, or use --key-file")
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
    if is_continued:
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
