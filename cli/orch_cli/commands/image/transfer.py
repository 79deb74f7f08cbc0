"""``orch image pull|push|save|load|import``: moves images to and from nodes."""

import argparse
import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from typing import Final

import orch
from orch_cli.archives import archive_output, open_archive
from orch_cli.connection import connect
from orch_cli.errors import EXIT_ERROR, EXIT_OK, UsageError, note
from orch_cli.handler import CommandHandler
from orch_cli.options.nodes import add_target_node
from orch_cli.output.transfers import transfer_display
from orch_model.images.references import image_reference_problem

# ---- pull, push --------------------------------------------------------------------------------------------


def _configure_pull(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("reference", metavar="NAME[:TAG|@DIGEST]", help="image to pull")
    parser.add_argument("-q", "--quiet", action="store_true", help="print only the image name")
    add_target_node(parser)
    parser.add_argument(
        "--platform",
        default="",
        metavar="OS/ARCH[/VARIANT]",
        help="platform to pull (default: the best match for the node)",
    )


async def _run_pull(arguments: argparse.Namespace) -> int:
    if problem := image_reference_problem(arguments.reference):
        raise UsageError(f"{arguments.reference!r} is not a valid image name", problem, "use name:tag")
    async with _transferring(arguments) as (images, show):
        await images.pull(arguments.reference, platform=arguments.platform, node=arguments.node, on_progress=show)
    print(arguments.reference)
    return EXIT_OK


def _configure_push(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("reference", metavar="NAME[:TAG]", help="image to push")
    parser.add_argument("-q", "--quiet", action="store_true", help="print only the image name")
    parser.add_argument("--node", default="", metavar="NODE", help="node to use (default: any that has the image)")
    parser.add_argument(
        "--to-cluster", action="store_true", help="send missing layers to the other nodes instead of a registry"
    )


async def _run_push_to_cluster(arguments: argparse.Namespace) -> int:
    async with _transferring(arguments) as (images, show):
        delivered = await images.deliver(arguments.reference, node=arguments.node, on_progress=show)
    was_everywhere = not delivered.received and not delivered.failed
    if was_everywhere and not arguments.quiet:
        note(f"all {len(delivered.up_to_date)} ready nodes already have the image")
    print(arguments.reference)
    return EXIT_ERROR if delivered.failed else EXIT_OK


async def _run_push(arguments: argparse.Namespace) -> int:
    if arguments.to_cluster:
        return await _run_push_to_cluster(arguments)
    async with _transferring(arguments) as (images, show):
        await images.push(arguments.reference, node=arguments.node, on_progress=show)
    print(arguments.reference)
    return EXIT_OK


# ---- save -------------------------------------------------------------------------------------


def _configure_save(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("references", metavar="IMAGE", nargs="+", help="names or IDs; shared layers are saved once")
    parser.add_argument("-o", "--output", default="", metavar="FILE", help="output file (default: stdout)")
    parser.add_argument(
        "--node", default="", metavar="NODE", help="node to use (default: any that has the first image)"
    )


async def _run_save(arguments: argparse.Namespace) -> int:
    with archive_output(arguments.output, durable=False) as file:
        async with connect(arguments) as cluster:
            chunks = cluster.images.save(*arguments.references, node=arguments.node)
            async with contextlib.aclosing(chunks):
                async for chunk in chunks:
                    await asyncio.to_thread(file.write, chunk)
    return EXIT_OK


# ---- load, import -----------------------------------------------------------------------------


def _configure_load(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "archive", metavar="FILE", nargs="?", default="", help="archive in docker save or OCI layout format"
    )
    parser.add_argument("-i", "--input", default="", metavar="FILE", help="archive to read (default: stdin)")
    parser.add_argument("-q", "--quiet", action="store_true", help="do not show progress")
    add_target_node(parser)


async def _run_load(arguments: argparse.Namespace) -> int:
    with open_archive(arguments.input or arguments.archive or "-") as archive:
        async with _transferring(arguments) as (images, show):
            loaded = await images.load(archive, node=arguments.node, on_progress=show)
    for image in loaded:
        for reference in image.references or [image.id]:
            print(f"Loaded image: {reference}")
    return EXIT_OK


def _configure_import(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("archive", metavar="FILE", help="tar archive of a root file system, or - for stdin")
    parser.add_argument("reference", metavar="REPOSITORY[:TAG]", help="name of the new image")
    parser.add_argument(
        "-c",
        "--change",
        action="append",
        default=[],
        metavar="INSTRUCTION",
        help="apply a Dockerfile instruction to the image configuration",
    )
    parser.add_argument(
        "--platform",
        default="",
        metavar="OS/ARCH[/VARIANT]",
        help="platform of the image (default: the node's platform)",
    )
    parser.add_argument("-q", "--quiet", action="store_true", help="do not show progress")
    add_target_node(parser)


async def _run_import(arguments: argparse.Namespace) -> int:
    with open_archive(arguments.archive) as archive:
        async with _transferring(arguments) as (images, show):
            image = await images.import_archive(
                archive,
                arguments.reference,
                changes=arguments.change,
                platform=arguments.platform,
                node=arguments.node,
                on_progress=show,
            )
    print(image.id)
    return EXIT_OK


@contextlib.asynccontextmanager
async def _transferring(
    arguments: argparse.Namespace,
) -> AsyncIterator[tuple[orch.Images, Callable[[orch.TransferProgress], None]]]:
    async with connect(arguments) as cluster:
        with transfer_display(quiet=arguments.quiet) as show:
            yield cluster.images, show


PULL: Final = CommandHandler(_configure_pull, _run_pull)
PUSH: Final = CommandHandler(_configure_push, _run_push)
LOAD: Final = CommandHandler(_configure_load, _run_load)
SAVE: Final = CommandHandler(_configure_save, _run_save)
IMPORT: Final = CommandHandler(_configure_import, _run_import)
