"""``orch image ls|rm|tag``: manages the images stored on nodes."""

import argparse
from typing import Final

from orch_cli.connection import connect, for_each
from orch_cli.errors import EXIT_OK, UsageError
from orch_cli.handler import CommandHandler
from orch_cli.options.filters import read_filters
from orch_cli.options.nodes import add_node_filter
from orch_cli.output.images import IMAGES, image_rows, split_tag
from orch_cli.output.listing import add_list_options, print_listing
from orch_docker.list_filters import IMAGE_FILTERS, select_images
from orch_model.images.references import image_reference_problem
from orch_proto.node_pb2 import ImageInspectResult
from orch_support.text import natural_key

# ---- ls ----------------------------------------------------------------------------------------------


def _configure_ls(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "repository", metavar="REPOSITORY[:TAG]", nargs="?", default="", help="list only the images with this name"
    )
    add_node_filter(parser)
    add_list_options(parser, no_trunc=True, filters=IMAGE_FILTERS)


async def _run_ls(arguments: argparse.Namespace) -> int:
    filters = read_filters(arguments)
    async with connect(arguments) as cluster:

        async def find(reference: str) -> ImageInspectResult:
            return (await cluster.images.inspect(reference, node=arguments.node))[0]

        images = await select_images(filters, await cluster.images.list(node=arguments.node), find)
    rows = [row for image in images for row in image_rows(image, no_trunc=arguments.no_trunc)]
    if arguments.repository:
        name, tag = split_tag(arguments.repository)
        rows = [row for row in rows if row["Repository"] == name and tag in ("", row["Tag"])]
    rows.sort(key=lambda row: (natural_key(row["Repository"]), natural_key(row["Tag"]), row["Node"]))
    print_listing(IMAGES, rows, arguments)
    return EXIT_OK


# ---- rm, tag -----------------------------------------------------------------------------------------


def _configure_rm(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("references", metavar="IMAGE", nargs="+", help="name or ID of an image")
    parser.add_argument(
        "-f",
        "--force",
        action="store_true",
        help="untag an image that a task or container uses, or remove by ID an image with several names",
    )
    add_node_filter(parser)


async def _run_rm(arguments: argparse.Namespace) -> int:
    async with connect(arguments) as cluster:

        async def handle(reference: str) -> None:
            for removed in await cluster.images.remove(reference, force=arguments.force, node=arguments.node):
                for name in removed.value.untagged:
                    print(f"Untagged: {name}")
                for identifier in removed.value.deleted:
                    print(f"Deleted: {identifier}")

        return await for_each(arguments.references, handle)


def _configure_tag(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("source", metavar="IMAGE", help="name or ID of an existing image")
    parser.add_argument("target", metavar="NAME[:TAG]", help="the name to add")
    add_node_filter(parser)


async def _run_tag(arguments: argparse.Namespace) -> int:
    if problem := image_reference_problem(arguments.target):
        raise UsageError(f"{arguments.target!r} is not a valid image name", problem, "use name:tag")
    async with connect(arguments) as cluster:
        await cluster.images.tag(arguments.source, arguments.target, node=arguments.node)
    return EXIT_OK


LS: Final = CommandHandler(_configure_ls, _run_ls)
TAG: Final = CommandHandler(_configure_tag, _run_tag)
RM: Final = CommandHandler(_configure_rm, _run_rm)
