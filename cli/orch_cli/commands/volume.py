"""``orch volume``: manages the volumes on nodes."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from orch_cli.commands.inspect import run_inspect
from orch_cli.connection import calling, control
from orch_cli.errors import EXIT_ERROR, EXIT_OK, UsageError, format_error
from orch_cli.handler import CommandHandler
from orch_cli.lookups import call_nodes, volume_copies
from orch_cli.output.inspection import add_inspect_options
from orch_cli.output.listing import Listing, add_list_options, natural_key, print_listing
from orch_cli.output.units import format_size, format_time
from orch_cli.queries import CALL_TIMEOUT_S, fetch, for_each, nodes_by_id, parse_pairs
from orch_docker.documents import InvalidDocumentError
from orch_docker.volumes import volume_create_call
from orch_proto.control_pb2 import ClusterInfoRequest, Filter, NodeResponse, RemoveRequest
from orch_proto.node_pb2 import LocalVolume, NodeCall, VolumeListCall, VolumePruneCall, VolumeRemoveCall
from orch_proto.objects_pb2 import Volume
from orch_proto.types_pb2 import OBJECT_KIND_VOLUME
from orch_rpc.errors import FailedPrecondition, NotFound, OrchError

if TYPE_CHECKING:
    from orch_proto.control_pb2_grpc import ControlAsyncStub

VOLUMES: Final = Listing(
    columns=(("Driver", "DRIVER"), ("Name", "VOLUME NAME"), ("Node", "NODE")),
    quiet="Name",
    extra=(("Mountpoint", "MOUNTPOINT"), ("CreatedAt", "CREATED AT"), ("Labels", "LABELS")),
)

#: The maximum number of tasks listed when a volume is in use.
_USERS_SHOWN: Final = 3


def _configure_ls(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--node", default="", metavar="NODE", help="only this node (default: all nodes)")
    add_list_options(parser)


async def _run_ls(arguments: argparse.Namespace) -> int:

    async with control(arguments.host) as stub:
        responses = await call_nodes(stub, NodeCall(volume_list=VolumeListCall()), arguments.node, "list the volumes")
    rows = [
        {
            "Driver": volume.driver or "local",
            "Name": volume.name,
            "Node": response.node_hostname or response.node_id,
            "Mountpoint": volume.mountpoint,
            "CreatedAt": format_time(volume.created_at_unix_ms),
            "Labels": ",".join(f"{name}={value}" for name, value in sorted(volume.labels.items())),
        }
        for response in responses
        for volume in response.result.volume_list.volumes
    ]
    print_listing(VOLUMES, sorted(rows, key=lambda row: (natural_key(row["Name"]), row["Node"])), arguments)
    for response in responses:
        for volume in response.result.volume_list.volumes:
            if volume.damage:
                print(f"warning: volume {volume.name} on {response.node_hostname}: {volume.damage}", file=sys.stderr)
    return EXIT_OK


# ---- create, inspect, prune --------------------------------------------------------------------------


def _configure_create(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("name", metavar="NAME", nargs="?", default="", help="default: a random name")
    parser.add_argument("-d", "--driver", default="local", help="volume driver (only local exists)")
    parser.add_argument("--label", action="append", default=[], metavar="NAME=VALUE", help="add a label")
    parser.add_argument(
        "-o", "--opt", action="append", default=[], metavar="NAME=VALUE", help="driver option: type, device or o"
    )
    parser.add_argument("--node", default="", metavar="NODE", help="target node (default: the manager's node)")


async def _run_create(arguments: argparse.Namespace) -> int:

    labels, options = parse_pairs(arguments.label, "label"), parse_pairs(arguments.opt, "option")
    try:
        call = volume_create_call(arguments.name, arguments.driver, labels, options)
    except InvalidDocumentError as error:
        raise UsageError("cannot create the volume", str(error)) from error
    action = f"create the volume {call.volume_create.name}"
    async with control(arguments.host) as stub:
        with calling(action):
            node = arguments.node or (await stub.ClusterInfo(ClusterInfoRequest(), timeout=CALL_TIMEOUT_S)).node_id
        await call_nodes(stub, call, node, action)
    print(call.volume_create.name)
    return EXIT_OK


def _configure_inspect(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("references", metavar="NAME", nargs="+")
    parser.add_argument("--node", default="", metavar="NODE", help="only this node (default: all nodes)")
    add_inspect_options(parser)


def _configure_prune(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("-a", "--all", action="store_true", help="also remove named volumes that no service mounts")
    parser.add_argument("--filter", action="append", default=[], help="label=NAME[=VALUE] or label!=NAME[=VALUE]")
    parser.add_argument("-f", "--force", action="store_true", help="confirm that --all may delete data")
    parser.add_argument("--node", default="", metavar="NODE", help="only this node (default: all nodes)")


async def _run_prune(arguments: argparse.Namespace) -> int:

    if arguments.all and not arguments.force:
        why = f"--all deletes the data of all unused volumes on {arguments.node or 'every node'}"
        raise UsageError("nothing was removed", why, "add --force to confirm")
    call = VolumePruneCall(all=arguments.all)
    for text in arguments.filter:
        key, _, label = text.partition("=")
        if key not in ("label", "label!") or not label:
            raise UsageError(f"invalid filter {text!r}", "only labels are supported", "use label=NAME or label!=NAME")
        (call.filter.labels if key == "label" else call.filter.excluded_labels).append(label)
    async with control(arguments.host) as stub:
        responses = await call_nodes(stub, NodeCall(volume_prune=call), arguments.node, "remove unused volumes")
    for response in responses:
        for name in response.result.volume_prune.deleted:
            print(f"Deleted: {name} ({response.node_hostname})")
    print(f"Freed: {format_size(sum(response.result.volume_prune.freed_bytes for response in responses))}")
    return EXIT_OK


# ---- rm ----------------------------------------------------------------------------------------------


def _configure_rm(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("names", metavar="NAME", nargs="+")
    parser.add_argument("-f", "--force", action="store_true", help="ignore volumes that do not exist")
    parser.add_argument("--node", default="", metavar="NODE", help="only this node (default: all nodes)")


async def _run_rm(arguments: argparse.Namespace) -> int:

    async with control(arguments.host) as stub:
        responses = await call_nodes(stub, NodeCall(volume_list=VolumeListCall()), arguments.node, "find the volumes")
        silent = [] if arguments.node else await _unreachable_nodes(stub, responses)

        async def handle(name: str) -> None:
            found = volume_copies(responses, name)
            if not found and not arguments.force:
                nowhere = "no reachable node has it" if silent else "no node has it"
                why = f"node {arguments.node} does not have it" if arguments.node else nowhere
                raise NotFound(f"cannot remove the volume {name}", why, "`orch volume ls` lists the volumes")
            await _remove(stub, name, found)
            if not arguments.node and not silent:
                await _remove_record(stub, name)
            print(name, flush=True)

        status = await for_each(arguments.names, handle)
    for node in silent:
        why = "its copies of these volumes were not removed"
        advice = f"repeat the command when the node is back, with --node {node}"
        print(format_error(f"node {node} is unreachable", why, advice), file=sys.stderr)
    return EXIT_ERROR if silent else status


async def _unreachable_nodes(stub: ControlAsyncStub, responses: Sequence[NodeResponse]) -> list[str]:
    """Returns the names of the nodes that are down or did not respond."""
    responded = {response.node_id for response in responses}
    nodes = await nodes_by_id(stub)
    return sorted(node.description.hostname or key for key, node in nodes.items() if key not in responded)


async def _remove(stub: ControlAsyncStub, name: str, found: Sequence[LocalVolume]) -> None:
    """Removes a volume from all nodes that have it, unless a task on any of them uses it.

    Raises:
        FailedPrecondition: the volume is in use, or a node failed to remove it.
    """
    what = f"cannot remove the volume {name}"
    users = [f"{task} on node {each.node_hostname}" for each in found for task in each.used_by]
    if users:
        more = f" and {len(users) - _USERS_SHOWN} more" if len(users) > _USERS_SHOWN else ""
        why = f"it is used by {', '.join(users[:_USERS_SHOWN])}{more}"
        raise FailedPrecondition(what, why, "remove the service first, or scale it to 0")
    call = NodeCall(volume_remove=VolumeRemoveCall(name=name))
    failures = []
    for each in found:
        try:
            await call_nodes(stub, call, each.node_id, f"remove the volume {name}")
        except NotFound:
            continue  # removed concurrently
        except OrchError as error:
            failures.append(f"node {each.node_hostname}: {error}")
    if failures:
        raise FailedPrecondition(what, "; ".join(failures), "`orch volume ls` shows the remaining copies")


async def _remove_record(stub: ControlAsyncStub, name: str) -> None:
    """Removes the volume's record from the store, unless it still belongs to a stack."""
    for volume in await fetch(stub, OBJECT_KIND_VOLUME, [Filter(key="name", values=[name])]):
        # The filter also matches partial names.
        if isinstance(volume, Volume) and volume.spec.annotations.name == name and not volume.stack_id:
            with suppress(NotFound, FailedPrecondition), calling(f"remove the record of volume {name}"):
                await stub.Remove(RemoveRequest(kind=OBJECT_KIND_VOLUME, reference=volume.id), timeout=CALL_TIMEOUT_S)


CREATE: Final = CommandHandler(_configure_create, _run_create)
INSPECT: Final = CommandHandler(_configure_inspect, run_inspect)
PRUNE: Final = CommandHandler(_configure_prune, _run_prune)
LS: Final = CommandHandler(_configure_ls, _run_ls)
RM: Final = CommandHandler(_configure_rm, _run_rm)
