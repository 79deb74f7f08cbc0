"""``orch volume export|import|move|restore|failover``: copies the data of volumes."""

import argparse
import asyncio
import contextlib
import os
from typing import Final

from orch import Client, SourceUnreadable
from orch_cli.archives import archive_output, open_archive
from orch_cli.connection import connect
from orch_cli.errors import EXIT_OK, CliError, note, warn
from orch_cli.handler import CommandHandler
from orch_cli.options.values import parse_time
from orch_cli.output.transfers import print_failed_over, print_restored, print_volumes, transfer_display
from orch_cli.questions import add_yes_option, ask
from orch_proto.control_pb2 import OperationPlan


def _add_common(parser: argparse.ArgumentParser, *, source: bool = True) -> None:
    parser.add_argument("name", metavar="VOLUME", help="name of the volume")
    if source:
        text = "node to read from, if several nodes have a copy of the volume"
        parser.add_argument("--from", dest="source", default="", metavar="NODE", help=text)
    parser.add_argument("-q", "--quiet", action="store_true", help="do not show progress")


def _configure_export(parser: argparse.ArgumentParser) -> None:
    _add_common(parser)
    parser.add_argument("file", metavar="FILE", nargs="?", default="", help="file to write, as with --output")
    parser.add_argument("-o", "--output", default="", metavar="FILE", help="file to write (default: stdout)")


async def _run_export(arguments: argparse.Namespace) -> int:
    path = arguments.output or arguments.file
    earlier = path if path != "-" and await asyncio.to_thread(os.path.isfile, path) else ""
    with archive_output(path, durable=True) as file, transfer_display(quiet=arguments.quiet, logs=False) as show:
        async with connect(arguments) as cluster:
            chunks = cluster.volumes.export(arguments.name, source=arguments.source, replaces=earlier, on_progress=show)
            async with contextlib.aclosing(chunks):
                async for chunk in chunks:
                    # A blocking write is fine: nothing else runs meanwhile, and a thread would only add latency.
                    file.write(chunk)
    return EXIT_OK


def _configure_import(parser: argparse.ArgumentParser) -> None:
    _add_common(parser, source=False)
    parser.add_argument("file", metavar="FILE", nargs="?", default="", help="tar archive, which may be compressed")
    parser.add_argument(
        "-i", "--input", default="", metavar="FILE", help="archive to read, as with FILE (default: stdin)"
    )
    parser.add_argument("--node", default="", help="node to import to (default: the volume's node)")
    parser.add_argument(
        "--replaces",
        default="",
        metavar="NODE",
        help="with --node: the node whose copy the import replaces, if several nodes have one",
    )
    parser.add_argument(
        "-f", "--force", action="store_true", help="replace existing data, and restart the tasks that use it"
    )


async def _run_import(arguments: argparse.Namespace) -> int:
    path = arguments.input or arguments.file or "-"
    with open_archive(path) as archive, transfer_display(quiet=arguments.quiet, logs=False) as show:
        async with connect(arguments) as cluster:
            imported = await cluster.volumes.import_archive(
                arguments.name,
                archive,
                node=arguments.node,
                replaces=arguments.replaces,
                force=arguments.force,
                on_progress=show,
            )
    print_volumes("Imported", [imported], may_have_diverged=True)
    return EXIT_OK


def _configure_move(parser: argparse.ArgumentParser) -> None:
    _add_common(parser)
    parser.add_argument("node", metavar="NODE", help="node to move the volume to")
    parser.add_argument(
        "-f", "--force", action="store_true", help="overwrite an existing copy of the volume on that node"
    )
    add_yes_option(parser, "moving other volumes too")


def _confirm(arguments: argparse.Namespace, plan: OperationPlan, verb: str) -> list[str]:
    """Shows a plan, and asks if it loses writes or changes a volume that was not named. Returns the plan's volumes."""
    volumes = [volume.name for volume in plan.volumes]
    others = ", ".join(name for name in volumes if name != arguments.name)
    if plan.summary and volumes:
        print(plan.summary, flush=True)
    if others:
        print(f"This also {verb} {others}, which the same tasks use.", flush=True)
    warn(*plan.warnings)
    if (others or plan.snapshot_id) and not arguments.yes:
        why = "the failover may lose writes" if plan.snapshot_id else f"the command also {verb} {others}"
        if not ask("Continue?", "nothing was changed", why):
            raise CliError("nothing was changed")
    return volumes or [arguments.name]


async def _run_move(arguments: argparse.Namespace) -> int:
    name, node, source, force = arguments.name, arguments.node, arguments.source, arguments.force
    async with connect(arguments) as cluster:
        plan = await cluster.volumes.plan_move(name, node, source=source, force=force)
        confirmed = _confirm(arguments, plan, "moves")
        with transfer_display(quiet=arguments.quiet) as show:
            moved = await cluster.volumes.move(
                name, node, source=source, force=force, confirmed=confirmed, on_progress=show
            )
    print_volumes("Moved", moved)
    return EXIT_OK


def _configure_restore(parser: argparse.ArgumentParser) -> None:
    _add_common(parser, source=False)
    parser.add_argument(
        "--at",
        default="",
        metavar="TIME",
        help="use the last backup before this time, such as 2027-01-31T12:00:00Z, or 3h for three hours ago",
    )
    parser.add_argument(
        "--as",
        dest="new_name",
        default="",
        metavar="NAME",
        help="restore into a new volume with this name, and leave the original unchanged",
    )
    parser.add_argument("--node", default="", help="node to restore to (default: the volume's node, if it is up)")
    add_yes_option(parser, "restoring other volumes too")


async def _run_restore(arguments: argparse.Namespace) -> int:
    at = parse_time(arguments.at)
    confirmed = []
    async with connect(arguments) as cluster:
        if not arguments.quiet:
            note(f"Reading the backups of {arguments.name}")
        if not arguments.new_name:  # --as changes no existing volume.
            plan = await cluster.volumes.plan_restore(arguments.name, at=at, node=arguments.node)
            confirmed = _confirm(arguments, plan, "restores")
            # Keep to the plan's backup, even if a newer one is saved meanwhile.
            at = plan.volumes[0].backup_time_unix_ms
        with transfer_display(quiet=arguments.quiet) as show:
            restored = await cluster.volumes.restore(
                arguments.name,
                at=at,
                new_name=arguments.new_name,
                node=arguments.node,
                confirmed=confirmed,
                on_progress=show,
            )
    print_restored(restored)
    return EXIT_OK


def _configure_failover(parser: argparse.ArgumentParser) -> None:
    _add_common(parser, source=False)
    add_yes_option(parser, "losing writes, or failing other volumes over too")


async def _run_failover(arguments: argparse.Namespace) -> int:
    async with connect(arguments) as cluster:
        try:
            await _fail_over(cluster, arguments, skip_move=False)
        except SourceUnreadable as error:
            warn(f"the move has failed: {error.why}")
            await _fail_over(cluster, arguments, skip_move=True)
    return EXIT_OK


async def _fail_over(cluster: Client, arguments: argparse.Namespace, *, skip_move: bool) -> None:
    plan = await cluster.volumes.plan_failover(arguments.name, skip_move=skip_move)
    confirmed = _confirm(arguments, plan, "fails over")
    with transfer_display(quiet=arguments.quiet) as show:
        switched = await cluster.volumes.fail_over(
            arguments.name, snapshot_id=plan.snapshot_id, skip_move=skip_move, confirmed=confirmed, on_progress=show
        )
    print_failed_over(switched, may_lose_writes=bool(plan.snapshot_id))
    if not any(volume.backup_time_unix_ms for volume in switched):
        print("Nothing is lost.")


EXPORT: Final = CommandHandler(_configure_export, _run_export)
FAILOVER: Final = CommandHandler(_configure_failover, _run_failover)
IMPORT: Final = CommandHandler(_configure_import, _run_import)
MOVE: Final = CommandHandler(_configure_move, _run_move)
RESTORE: Final = CommandHandler(_configure_restore, _run_restore)
