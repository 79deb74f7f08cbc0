"""``orch image ls|inspect|rm|prune|tag`` and ``orch builder prune``: manages the images stored on nodes."""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from typing import Final

from orch_cli.builds import options as build_options
from orch_cli.commands.image import build
from orch_cli.commands.inspect import run_inspect
from orch_cli.connection import control
from orch_cli.deploy.build import tag_image
from orch_cli.deploy.transfer import send_to_node
from orch_cli.errors import EXIT_OK, UsageError
from orch_cli.handler import CommandHandler
from orch_cli.lookups import call_nodes
from orch_cli.output.inspection import add_inspect_options
from orch_cli.output.listing import Listing, add_list_options, natural_key, print_listing, short_id
from orch_cli.output.units import format_ago, format_size, format_time
from orch_cli.queries import for_each, get, nodes_by_id
from orch_compose.syntax.short_forms import image_reference_problem
from orch_proto.node_pb2 import ImageListCall, ImagePruneCall, ImageRemoveCall, ImageSummary, NodeCall, RelayCall
from orch_proto.objects_pb2 import Node, NodeState
from orch_proto.types_pb2 import OBJECT_KIND_NODE

IMAGES: Final = Listing(
    columns=(
        ("Repository", "REPOSITORY"),
        ("Tag", "TAG"),
        ("ID", "IMAGE ID"),
        ("CreatedSince", "CREATED"),
        ("Size", "SIZE"),
        ("Node", "NODE"),
    ),
    quiet="ID",
    extra=(
        ("CreatedAt", "CREATED AT"),
        ("SharedSize", "SHARED SIZE"),
        ("UniqueSize", "UNIQUE SIZE"),
        ("Digest", "DIGEST"),
    ),
)


# ---- ls, inspect -------------------------------------------------------------------------------------


def _configure_ls(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("repository", metavar="REPOSITORY[:TAG]", nargs="?", default="")
    parser.add_argument("--node", default="", metavar="NODE", help="only this node (default: all nodes)")
    add_list_options(parser, no_trunc=True)


async def _run_ls(arguments: argparse.Namespace) -> int:

    async with control(arguments.host) as stub:
        responses = await call_nodes(stub, NodeCall(image_list=ImageListCall()), arguments.node, "list the images")
    rows = []
    for response in responses:
        for image in response.result.image_list.images:
            rows.extend(image_rows(image, response.node_hostname or response.node_id, no_trunc=arguments.no_trunc))
    if arguments.repository:
        name, tag = _split_tag(arguments.repository)
        rows = [row for row in rows if row["Repository"] == name and tag in ("", row["Tag"])]
    rows.sort(key=lambda row: (natural_key(row["Repository"]), natural_key(row["Tag"]), row["Node"]))
    print_listing(IMAGES, rows, arguments)
    return EXIT_OK


def _split_tag(reference: str) -> tuple[str, str]:
    """Splits a reference into name and tag. A colon before a slash introduces a registry port."""
    name, colon, tag = reference.rpartition(":")
    return (name, tag) if colon and "/" not in tag else (reference, "")


def image_rows(image: ImageSummary, node: str, *, no_trunc: bool) -> list[dict[str, str]]:
    """Returns one row per name of the image, or a single row if it has no name."""
    rows = []
    tagged = [reference for reference in image.references if "@" not in reference]
    repositories = {reference.rpartition(":")[0] for reference in tagged}
    # A digest reference gets a row only if its repository has no tag.
    by_digest = {reference.partition("@")[0] for reference in image.references if "@" in reference} - repositories
    for reference in [*tagged, *(f"{name}:<none>" for name in sorted(by_digest))] or ["<none>:<none>"]:
        name, tag = _split_tag(reference)
        rows.append(
            {
                "Repository": name,
                "Tag": tag or "latest",
                "ID": short_id(image.id, full=no_trunc),
                "CreatedSince": format_ago(image.created_at_unix_ms),
                "CreatedAt": format_time(image.created_at_unix_ms),
                "Size": format_size(image.size_bytes),
                "SharedSize": format_size(image.size_bytes - image.unique_bytes),
                "UniqueSize": format_size(image.unique_bytes),
                "Digest": image.id,
                "Node": node,
            }
        )
    return rows


def _configure_inspect(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("references", metavar="IMAGE", nargs="+")
    parser.add_argument("--node", default="", metavar="NODE", help="only this node (default: all nodes)")
    add_inspect_options(parser)


# ---- rm, tag -----------------------------------------------------------------------------------------


def _configure_rm(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("references", metavar="IMAGE", nargs="+")
    parser.add_argument("-f", "--force", action="store_true", help="remove the image even if stopped tasks use it")
    parser.add_argument("--node", default="", metavar="NODE", help="only this node (default: all nodes)")


async def _run_rm(arguments: argparse.Namespace) -> int:

    async with control(arguments.host) as stub:

        async def handle(reference: str) -> None:
            call = NodeCall(image_remove=ImageRemoveCall(reference=reference, force=arguments.force))
            for response in await call_nodes(stub, call, arguments.node, f"remove the image {reference}"):
                for name in response.result.image_remove.untagged:
                    print(f"Untagged: {name}")
                for identifier in response.result.image_remove.deleted:
                    print(f"Deleted: {identifier}")

        return await for_each(arguments.references, handle)


def _configure_prune(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("-a", "--all", action="store_true", help="also remove unused tagged images and the build cache")
    parser.add_argument("-f", "--force", action="store_true", help="ignored: orch never asks for confirmation")
    parser.add_argument("--node", default="", metavar="NODE", help="only this node (default: all nodes)")


async def _run_prune(arguments: argparse.Namespace) -> int:

    return await prune_nodes(arguments, [ImagePruneCall(all=arguments.all)], "remove unused images")


async def prune_nodes(arguments: argparse.Namespace, prune_calls: Sequence[ImagePruneCall], action: str) -> int:
    """Runs the prune calls on one node or on all ready nodes, and prints what was removed."""
    freed: list[int] = []
    async with control(arguments.host) as stub:
        if arguments.node:
            chosen = await get(stub, OBJECT_KIND_NODE, arguments.node)
            assert isinstance(chosen, Node)
            names = {chosen.id: chosen.description.hostname}
        else:
            nodes = (await nodes_by_id(stub)).values()
            names = {
                node.id: node.description.hostname for node in nodes if node.status.state == NodeState.NODE_STATE_READY
            }

        async def handle(node_id: str) -> None:
            what = f"{action} on node {names[node_id]}"
            for prune_call in prune_calls:
                call = RelayCall(image_prune=prune_call)
                pruned = (await send_to_node(stub, call, iter(()), action=what, node=node_id)).image_prune
                freed.append(pruned.freed_bytes)
                for name in pruned.untagged:
                    print(f"Untagged: {name} ({names[node_id]})")
                for identifier in pruned.deleted:
                    print(f"Deleted: {identifier} ({names[node_id]})", flush=True)

        status = await for_each(list(names), handle)
    print(f"Freed: {format_size(sum(freed))}")
    return status


def _configure_prune_cache(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("-a", "--all", action="store_true", help="ignored: all unused cache entries are removed")
    parser.add_argument("-f", "--force", action="store_true", help="ignored: orch never asks for confirmation")
    parser.add_argument("--node", default="", metavar="NODE", help="only this node (default: all nodes)")


async def _run_prune_cache(arguments: argparse.Namespace) -> int:

    return await prune_nodes(arguments, [ImagePruneCall(only_build_cache=True)], "remove the build cache")


def _configure_tag(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("source", metavar="IMAGE")
    parser.add_argument("target", metavar="NAME[:TAG]")
    parser.add_argument("--node", default="", metavar="NODE", help="only this node (default: all nodes)")


async def _run_tag(arguments: argparse.Namespace) -> int:

    if problem := image_reference_problem(arguments.target):
        raise UsageError(f"{arguments.target!r} is not a valid image name", problem, "use name:tag")
    async with control(arguments.host) as stub:
        await tag_image(stub, arguments.source, arguments.target, arguments.node)
    return EXIT_OK


LS: Final = CommandHandler(_configure_ls, _run_ls)
BUILD: Final = CommandHandler(build_options.configure, build.run)
INSPECT: Final = CommandHandler(_configure_inspect, run_inspect)
TAG: Final = CommandHandler(_configure_tag, _run_tag)
RM: Final = CommandHandler(_configure_rm, _run_rm)
PRUNE: Final = CommandHandler(_configure_prune, _run_prune)
PRUNE_CACHE: Final = CommandHandler(_configure_prune_cache, _run_prune_cache)
