"""``orch backup``: manages backups of volumes, the cluster state and local images.

The backups are stored at the backup target, which is a bucket, SFTP server or shared directory outside the cluster.
"""

import argparse
from functools import partial
from typing import Final

from orch import TransferProgress
from orch_cli.commands.backup_target import add_target_options, read_recovery_key, read_target
from orch_cli.connection import connect
from orch_cli.errors import EXIT_ERROR, EXIT_OK, UsageError, note, warn
from orch_cli.handler import CommandHandler
from orch_cli.output.listing import Column, Listing, add_list_options, print_listing
from orch_cli.output.transfers import transfer_display
from orch_cli.output.units import format_ago, format_elapsed, format_size, format_time
from orch_model.backups.recovery_mode import is_in_recovery_mode
from orch_model.backups.repositories import IMAGES, volume_of
from orch_model.status.backup_problems import is_overdue
from orch_proto.backups_pb2 import BackupRecord, SavedBackup
from orch_support.clock import now_unix_ms
from orch_support.text import natural_key

_NO_TARGET: Final = "The cluster has no backup target. To set one: orch backup target set URL"

# ---- target ------------------------------------------------------------------------------------------


def _configure_set_target(parser: argparse.ArgumentParser) -> None:
    text = "s3:https://HOST/BUCKET, sftp:USER@HOST:PATH, or a directory that every node has mounted"
    parser.add_argument("url", metavar="URL", help=text)
    add_target_options(parser)


async def _run_show_target(arguments: argparse.Namespace, *, key: bool) -> int:
    async with connect(arguments) as cluster:
        target = await cluster.backups.target(with_key=key)
    if not target.url:
        note(_NO_TARGET)
        return EXIT_ERROR
    print(target.recovery_key if key else target.url)
    return EXIT_OK


async def _run_remove_target(arguments: argparse.Namespace) -> int:
    async with connect(arguments) as cluster:
        target = await cluster.backups.target()
        if not target.url:
            note(_NO_TARGET)
            return EXIT_OK
        await cluster.backups.remove_target()
    print(f"Removed the target. Its backups stay at {target.url}, and need their recovery key.")
    return EXIT_OK


async def _run_set_target(arguments: argparse.Namespace) -> int:
    target = read_target(arguments.url, arguments)
    key = read_recovery_key(arguments)
    async with connect(arguments) as cluster:
        note("Testing the target from every node...")
        response = await cluster.backups.set_target(target, recovery_key=key)
    for warning in response.warnings:
        warn(warning)
    note(f"The backup target is {response.url}.")
    if response.recovery_key:
        note("Keep this recovery key outside the cluster. Without it, nobody can read the backups:")
        print(response.recovery_key)
    else:
        note("The recovery key stays the same, and was not printed. To print it: orch backup key")
    return EXIT_OK


# ---- ls ----------------------------------------------------------------------------------------------


def _status(record: BackupRecord) -> str:
    if record.HasField("damage"):
        return "damaged"
    if record.HasField("failure"):
        return "failed"
    if is_overdue(record, now_unix_ms()):
        return "overdue"
    return "ok" if record.last.time_unix_ms else "pending"


def _pause(backup: SavedBackup) -> str:
    return format_elapsed(max(backup.pause_ms, 100) / 1000) if backup.pause_ms else "-"


_RECORDS: Final = Listing[BackupRecord](
    columns=(
        Column("Name", "NAME", lambda each: volume_of(each.id) or f"({each.id})"),
        Column("Last", "LAST BACKUP", lambda each: format_ago(each.last.time_unix_ms) or "none"),
        Column("Size", "SIZE", lambda each: format_size(each.last.size_bytes) if each.last.time_unix_ms else "-"),
        Column("Pause", "PAUSE", lambda each: _pause(each.last)),
        Column("Next", "NEXT", lambda each: format_time(each.due_at_unix_ms) or "-"),
        Column("Status", "STATUS", _status),
    ),
    quiet="Name",
    extra=(
        Column("Time", "TIME", lambda each: format_time(each.last.time_unix_ms)),
        Column("Error", "ERROR", lambda each: each.damage.why or each.failure.why),
    ),
)
_BACKUPS: Final = Listing[SavedBackup](
    columns=(
        Column("Time", "TIME", lambda each: format_time(each.time_unix_ms)),
        Column("Age", "AGE", lambda each: format_ago(each.time_unix_ms)),
        Column("Size", "SIZE", lambda each: format_size(each.size_bytes)),
        Column("Pause", "PAUSE", _pause),
        Column("With", "SAVED WITH", lambda each: ", ".join(sorted(set(each.group) - {volume_of(each.repository)}))),
    ),
    quiet="Time",
    extra=(Column("ID", "ID", lambda each: each.id),),
)


def _configure_ls(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("volume", metavar="VOLUME", nargs="?", help="list all backups of this volume")
    parser.add_argument("--state", action="store_true", help="list all backups of the cluster's state")
    add_list_options(parser, quiet="volume names, or the times of backups")


async def _run_ls(arguments: argparse.Namespace) -> int:
    if arguments.volume and arguments.state:
        raise UsageError("cannot list the backups", "--state takes no volume")
    async with connect(arguments) as cluster:
        if arguments.volume or arguments.state:
            backups = await cluster.backups.list(arguments.volume or "")
            print_listing(_BACKUPS, _BACKUPS.rows(backups), arguments)
            if not backups:
                note(f"The target has no backup of {arguments.volume or 'the state'}. See: orch backup ls")
            return EXIT_OK
        records = sorted(await cluster.backups.records(), key=lambda record: natural_key(record.id))
        info = await cluster.cluster.info()
    # Scripts pass these names to commands that expect volumes, so omit the records of the state and images.
    if arguments.quiet:
        records = [record for record in records if volume_of(record.id)]
    print_listing(_RECORDS, _RECORDS.rows(records), arguments)
    if is_in_recovery_mode(info.cluster):
        warn("backups are paused until an administrator runs: orch backup resume")
    elif info.troubled_backups:
        note("To see what is wrong: orch status")
    elif not records and not arguments.quiet:
        note(
            "Nothing is backed up. That needs a target (orch backup target set URL), and x-orch.backup on each volume."
        )
    return EXIT_OK


# ---- run, check, resume ------------------------------------------------------------------------------


def _configure_selection(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "volumes",
        metavar="VOLUME",
        nargs="*",
        help="name of a volume (default: all volumes with x-orch.backup; for administrators also the state and images)",
    )
    parser.add_argument("-q", "--quiet", action="store_true", help="do not show progress")


def _saved_line(backup: SavedBackup) -> str:
    subject = volume_of(backup.repository) or ("an image" if backup.repository == IMAGES else "the state")
    pause = f", tasks frozen for {_pause(backup)}" if backup.pause_ms else ""
    return f"Saved {subject} as of {format_time(backup.time_unix_ms)} ({format_size(backup.size_bytes)}{pause})."


def _checked_line(newest: SavedBackup) -> str:
    subject = volume_of(newest.repository) or f"the {newest.repository}"
    if not newest.time_unix_ms:
        return f"There is no backup of {subject} yet."
    return f"The backups of {subject} are intact. The newest is from {format_time(newest.time_unix_ms)}."


async def _follow(arguments: argparse.Namespace, *, is_check: bool) -> int:
    def report(backup: SavedBackup) -> None:
        show(TransferProgress(is_last=True))
        print(_checked_line(backup) if is_check else _saved_line(backup), flush=True)

    with transfer_display(quiet=arguments.quiet, logs=False) as show:
        async with connect(arguments) as cluster:
            if is_check:
                done = await cluster.backups.check(arguments.volumes, on_progress=show, on_checked=report)
            else:
                done = await cluster.backups.run(arguments.volumes, on_progress=show, on_saved=report)
    if not any(volume_of(backup.repository) for backup in done):
        note('No volume has a backup yet. A volume in a stack file gets one with: x-orch: {backup: "@daily"}')
    return EXIT_OK


def _configure_resume(parser: argparse.ArgumentParser) -> None:
    text = "resume even if another cluster has written to the target; that cluster must be permanently gone"
    parser.add_argument("-f", "--force", action="store_true", help=text)


async def _run_resume(arguments: argparse.Namespace) -> int:
    async with connect(arguments) as cluster:
        was_paused = await cluster.backups.resume(force=arguments.force)
    print("Backups and schedules run again." if was_paused else "Backups and schedules were not paused.")
    return EXIT_OK


SET_TARGET: Final = CommandHandler(_configure_set_target, _run_set_target)
SHOW_TARGET: Final = CommandHandler(lambda _: None, partial(_run_show_target, key=False))
REMOVE_TARGET: Final = CommandHandler(lambda _: None, _run_remove_target)
KEY: Final = CommandHandler(lambda _: None, partial(_run_show_target, key=True))
LS: Final = CommandHandler(_configure_ls, _run_ls)
RUN: Final = CommandHandler(_configure_selection, partial(_follow, is_check=False))
CHECK: Final = CommandHandler(_configure_selection, partial(_follow, is_check=True))
RESUME: Final = CommandHandler(_configure_resume, _run_resume)
