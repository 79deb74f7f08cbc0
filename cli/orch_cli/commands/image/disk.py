"""``orch system df|prune``, ``orch image prune`` and ``orch builder prune``: shows and frees disk space on nodes."""

import argparse
from collections.abc import Sequence
from functools import partial
from typing import Final, NamedTuple

from orch_cli.connection import connect, for_each
from orch_cli.errors import EXIT_OK, UsageError, note
from orch_cli.handler import CommandHandler
from orch_cli.options.filters import add_prune_filter_option, read_prune_filter
from orch_cli.options.nodes import add_node_filter
from orch_cli.output.images import IMAGES, image_rows
from orch_cli.output.listing import Column, Listing, add_list_options, print_listing
from orch_cli.output.transfers import transfer_display
from orch_cli.output.units import format_size
from orch_docker.list_filters import PRUNE_FILTERS
from orch_model.resource_pressure import used_percent
from orch_proto.node_pb2 import DiskUsage, ImagePruneResult
from orch_proto.objects_pb2 import NodeState
from orch_proto.types_pb2 import Capacity
from orch_support.text import natural_key


class _NodeUsage(NamedTuple):
    node: str
    usage: DiskUsage


def _reclaimable(usage: DiskUsage) -> str:
    share = f" ({100 * usage.reclaimable_bytes // usage.size_bytes}%)" if usage.size_bytes else ""
    return format_size(usage.reclaimable_bytes) + share


USAGES: Final = Listing[_NodeUsage](
    columns=(
        Column("Node", "NODE", lambda each: each.node),
        Column("Type", "TYPE", lambda each: each.usage.kind),
        Column("Total", "TOTAL", lambda each: str(each.usage.total)),
        Column("Active", "ACTIVE", lambda each: str(each.usage.active)),
        Column("Size", "SIZE", lambda each: format_size(each.usage.size_bytes)),
        Column("Reclaimable", "RECLAIMABLE", lambda each: _reclaimable(each.usage)),
    ),
    quiet="Size",
)


class _Disk(NamedTuple):
    node: str
    space: Capacity
    inodes: Capacity | None


def _disks(node: str, capacities: Sequence[Capacity]) -> list[_Disk]:
    inodes = {each.path: each for each in capacities if each.resource == "inodes"}
    return [_Disk(node, each, inodes.get(each.path)) for each in capacities if each.resource == "space"]


_DISKS: Final = Listing[_Disk](
    columns=(
        Column("Node", "NODE", lambda each: each.node),
        Column("Disk", "DISK", lambda each: each.space.path),
        Column("Size", "SIZE", lambda each: format_size(each.space.used + each.space.free)),
        Column("Free", "FREE", lambda each: format_size(each.space.free)),
        Column("Used", "USED", lambda each: f"{used_percent(each.space):.0f}%"),
        Column("Inodes", "INODES USED", lambda each: f"{used_percent(each.inodes):.0f}%" if each.inodes else ""),
    ),
    quiet="Free",
)
IMAGE_USAGES: Final = Listing(
    IMAGES.select("Node", "Repository", "Tag", "ID", "Size", "SharedSize", "UniqueSize"), quiet="ID"
)


def _configure_df(parser: argparse.ArgumentParser) -> None:
    add_node_filter(parser)
    parser.add_argument("-v", "--verbose", action="store_true", help="show the shared and unique size of each image")
    add_list_options(parser, quiet="sizes, or image IDs with --verbose")


async def _run_df(arguments: argparse.Namespace) -> int:
    async with connect(arguments) as cluster:
        if arguments.verbose:
            images = await cluster.images.list(node=arguments.node)
            rows = [row for image in images for row in image_rows(image, no_trunc=False)]
            rows.sort(key=lambda row: (natural_key(row["Node"]), natural_key(row["Repository"]), row["Tag"]))
            print_listing(IMAGE_USAGES, rows, arguments)
            return EXIT_OK
        nodes = await cluster.images.disk_usage(node=arguments.node)
    rows, disks = [], []
    for node in sorted(nodes, key=lambda each: natural_key(each.hostname)):
        rows += USAGES.rows(_NodeUsage(node.hostname or node.node_id, usage) for usage in node.value.usages)
        disks += _DISKS.rows(_disks(node.hostname or node.node_id, node.value.disks))
    print_listing(USAGES, rows, arguments)
    # The second table is only for people, because scripts expect one kind of row.
    if disks and arguments.format == "table" and not arguments.quiet:
        print()
        print_listing(_DISKS, disks, arguments)
    return EXIT_OK


def _configure_prune(parser: argparse.ArgumentParser, all_help: str) -> None:
    parser.add_argument("-a", "--all", action="store_true", help=all_help)
    # Accepted for compatibility with Docker, where it skips the confirmation prompt.
    parser.add_argument("-f", "--force", "-y", "--yes", action="store_true", help=argparse.SUPPRESS)
    add_prune_filter_option(parser, PRUNE_FILTERS)
    add_node_filter(parser)


def _configure_prune_cache(parser: argparse.ArgumentParser) -> None:
    # These options exist for compatibility with Docker. --all and --force have no effect, and `_run_prune` refuses
    # --filter with an explanation.
    parser.add_argument("-a", "--all", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("-f", "--force", "-y", "--yes", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("--filter", action="append", default=[], help=argparse.SUPPRESS)
    add_node_filter(parser)


async def _run_prune(arguments: argparse.Namespace, *, images: bool = False, cache: bool = False) -> int:
    """Removes unused images, the build cache or both, and prints what was removed.

    It prunes the node given with ``--node``, or else all ready nodes.
    """
    if cache and arguments.filter:
        why = "the build cache cannot be filtered"
        if not images:
            raise UsageError("nothing was removed", why, "leave out --filter to remove all of its unused entries")
        note(f"Only images are pruned, because {why}.")
        cache = False
    only = read_prune_filter(arguments)
    freed: list[int] = []
    async with connect(arguments) as cluster:
        if arguments.node:
            nodes = [await cluster.nodes.get(arguments.node)]
        else:
            nodes = [node for node in await cluster.nodes.list() if node.status.state == NodeState.NODE_STATE_READY]
        names = {node.id: node.description.hostname for node in nodes}

        def report(pruned: ImagePruneResult, node_id: str) -> None:
            freed.append(pruned.freed_bytes)
            for name in pruned.untagged:
                print(f"Untagged: {name} ({names[node_id]})")
            for identifier in pruned.deleted:
                print(f"Deleted: {identifier} ({names[node_id]})", flush=True)

        async def handle(node_id: str) -> None:
            with transfer_display() as show:
                if images:
                    pruned = await cluster.images.prune(tagged=arguments.all, only=only, node=node_id, on_progress=show)
                    report(pruned, node_id)
                if cache:
                    report(await cluster.images.prune_build_cache(node=node_id, on_progress=show), node_id)

        status = await for_each(list(names), handle)
    print(f"Freed: {format_size(sum(freed))}")
    return status


DF: Final = CommandHandler(_configure_df, _run_df)
PRUNE: Final = CommandHandler(
    partial(_configure_prune, all_help="also remove unused tagged images"), partial(_run_prune, images=True, cache=True)
)
PRUNE_IMAGES: Final = CommandHandler(
    partial(_configure_prune, all_help="also remove unused tagged images and, without --filter, the build cache"),
    partial(_run_prune, images=True),
)
PRUNE_CACHE: Final = CommandHandler(_configure_prune_cache, partial(_run_prune, cache=True))
